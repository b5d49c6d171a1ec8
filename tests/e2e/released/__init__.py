"""Tests of the last release's manual, which `make compat-manual` runs."""
