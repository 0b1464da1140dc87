"""One module or package for each command, with the command's name."""
