"""What all layers use: values, checks of arguments, memory, files and stores."""
