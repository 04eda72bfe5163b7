"""The format version that `config.json` and `result.json` are written in."""

FORMAT_VERSION = 2
CONFIG_SCHEMA_ID = f"mlscale.config/{FORMAT_VERSION}"
RESULT_SCHEMA_ID = f"mlscale.result/{FORMAT_VERSION}"
