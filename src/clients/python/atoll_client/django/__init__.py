"""Cache and session backends for Django. See `docs/guides/python-frameworks.md`."""
