"""`thinwire run --join` and `--listen`: the process that stays beside one machine's command.

options.py reads what was typed, and machine.py does the rest in order. What happens inside the
command's processes is in `thinwire/script/joined/`.
"""
