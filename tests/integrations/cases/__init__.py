"""The cases of scripts/test-integrations, grouped by feature."""
