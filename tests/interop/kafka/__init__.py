"""A regular package: to name a namespace package, pytest would import kafka-python, whose name is the same."""
