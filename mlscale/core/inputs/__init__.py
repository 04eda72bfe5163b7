"""Fingerprints of the inputs that a run reads, so that stale results are never reused.

Code that reads user data calls `track_inputs` or `track_digest`; code that imports a user's
module does so inside `watch_user_code`. These calls do nothing outside `record_inputs`.
"""

from mlscale.core.inputs.fingerprints import Fingerprint
from mlscale.core.inputs.recorder import (
    InputRecorder,
    get_current_fingerprints,
    record_inputs,
    track_digest,
    track_input,
    track_inputs,
)
from mlscale.core.inputs.user_files import pause_file_tracking, watch_user_code

__all__ = [
    "Fingerprint",
    "InputRecorder",
    "get_current_fingerprints",
    "pause_file_tracking",
    "record_inputs",
    "track_digest",
    "track_input",
    "track_inputs",
    "watch_user_code",
]
