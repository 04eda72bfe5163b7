"""Former location of `mlscale.commands.doctor`."""

from mlscale.commands.doctor import DoctorConfig, run

__all__ = ["DoctorConfig", "run"]
