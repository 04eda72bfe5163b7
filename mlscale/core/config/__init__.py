"""Configuration dataclasses: field declarations, validation and JSON serialization.

A study's `config.py` declares frozen dataclasses whose fields are created with `opt`, or with the
shared declarations in `options`. The CLI turns the fields into flags, and `from_dict` restores a
configuration from a run's `config.json`. This package is imported by `--help`, so it depends on the
standard library only.
"""

from mlscale.core.config.base import SeededConfig as SeededConfig
from mlscale.core.config.fields import REQUIRED as REQUIRED
from mlscale.core.config.fields import format_flag as format_flag
from mlscale.core.config.fields import get_choices as get_choices
from mlscale.core.config.fields import get_display_name as get_display_name
from mlscale.core.config.fields import get_field_types as get_field_types
from mlscale.core.config.fields import is_dict_option as is_dict_option
from mlscale.core.config.fields import is_required as is_required
from mlscale.core.config.fields import opt as opt
from mlscale.core.config.fields import unwrap_optional as unwrap_optional
from mlscale.core.config.serialization import from_dict as from_dict
from mlscale.core.config.serialization import to_dict as to_dict
from mlscale.core.config.stored import fill_missing_defaults as fill_missing_defaults
from mlscale.core.config.stored import inherit_stored_values as inherit_stored_values
from mlscale.core.config.validation import InvalidOptionError as InvalidOptionError
from mlscale.core.config.validation import validate_fields as validate_fields
