"""The machinery of test_conformance.py. `driver.py` describes how to add a language."""
