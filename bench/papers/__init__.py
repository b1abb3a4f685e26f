"""The claims of Qsparse-local-SGD and QPRSGD, measured."""
