"""The cases of scripts/ci/test-integrations, grouped by feature."""
