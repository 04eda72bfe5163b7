"""Configuration of the `mlscale walk` commands. Imported by `--help`, so keep imports light."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from mlscale.core.config import SeededConfig, opt, validate_fields
from mlscale.core.errors import UserError
from mlscale.core.resources.devices import check_device_name
from mlscale.core.trackers.options import TrackerNames, log_to_option

CommandMode = Literal["forward", "any"]
RandomizationName = Literal["friction", "mass", "pushes", "noise"]
TerrainName = Literal["flat", "rough", "stairs", "obstacles", "mixed"]
EngineName = Literal["local", "ray"]
ExportLayout = Literal["mlscale", "mjlab"]

MAX_SCAN_GRID_SIDE = 64
MAX_STEP_HEIGHT_M = 1
TREAD_DEPTH_RANGE_M = (0.15, 2)


@dataclass(frozen=True, slots=True, kw_only=True)
class PpoConfig:
    """PPO hyperparameters."""

    hidden: tuple[int, ...] = opt(
        (128, 64, 32), help="Comma-separated hidden layer sizes of the actor and critic MLPs.", ge=1
    )
    lr: float = opt(
        1e-3, help="Initial learning rate; adapted to the KL divergence.", gt=0, cli_name="lr"
    )
    kl: float = opt(
        0.01, help="Target KL divergence for the adaptive learning rate.", gt=0, flag=False
    )
    epochs: int = opt(5, help="Number of PPO epochs per rollout batch.", ge=1, flag=False)
    minibatches: int = opt(4, help="Number of minibatches per PPO epoch.", ge=1, flag=False)
    discount: float = opt(0.99, help="Discount factor (gamma).", ge=0, le=1, flag=False)
    trace: float = opt(
        0.95, help="Lambda for generalized advantage estimation (GAE).", ge=0, le=1, flag=False
    )
    clip: float = opt(
        0.2,
        help="PPO clipping range for the probability ratio and the value update.",
        gt=0,
        flag=False,
    )
    entropy: float = opt(0.005, help="Coefficient of the entropy bonus.", ge=0, flag=False)
    max_grad_norm: float = opt(
        1.0, help="Maximum global L2 norm for gradient clipping.", gt=0, flag=False
    )
    first_noise: float = opt(
        1.0, help="Initial standard deviation of the action noise.", gt=0, flag=False
    )
    symmetric: bool = opt(
        True,
        help="Tie the networks' weights so that they are left-right symmetric, if the robot is.",
        legacy=False,
        flag=False,
    )
    warm_start_noise: float = opt(
        0.5,
        help="Initial standard deviation of the action noise with --init-from.",
        gt=0,
        flag=False,
    )

    def __post_init__(self) -> None:
        """Validate the field ranges."""
        validate_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class RewardConfig:
    """Weights of the locomotion reward terms, per second of simulated time; see `rewards`."""

    tracking: float = opt(1.0, help="Reward weight for tracking the linear velocity command.")
    turning: float = opt(0.5, help="Reward weight for tracking the yaw rate command.")
    bouncing: float = opt(-2.0, help="Reward weight for the squared vertical base velocity.")
    rolling: float = opt(-0.05, help="Reward weight for the squared roll and pitch rates.")
    tilt: float = opt(-2.0, help="Reward weight for the squared tilt from the ground normal.")
    jerks: float = opt(-2.5e-7, help="Reward weight for the squared joint accelerations.")
    changes: float = opt(-0.01, help="Reward weight for the squared action rate.")
    torques: float = opt(
        -0.187,
        help=(
            "Reward weight for the squared joint torques, normalized by robot weight times height."
        ),
    )
    strides: float = opt(0.5, help="Reward weight for foot air time in excess of `stride_s`.")
    stride_s: float = opt(0.15, help="Foot air time, in seconds, that earns zero reward.", ge=0)
    clearance: float = opt(
        0.4, help="Reward weight for swinging the feet at `clearance_target`.", legacy=0.0
    )
    clearance_target: float = opt(
        0.2, help="Target foot height during a swing, as a fraction of the standing height.", gt=0
    )
    slip: float = opt(
        -0.1, help="Reward weight for the squared speed of feet on the ground.", legacy=0.0
    )
    base_height: float = opt(
        -3.0, help="Reward weight for the squared relative error of the base height.", legacy=0.0
    )
    base_height_target: float = opt(
        0.95, help="Target base height, as a fraction of the standing height.", gt=0
    )
    collisions: float = opt(
        -1.0, help="Reward weight for ground contact of any part but the feet.", legacy=0.0
    )

    def __post_init__(self) -> None:
        """Validate the field ranges."""
        validate_fields(self)


@dataclass(frozen=True, slots=True, kw_only=True)
class GroundConfig:
    """Dimensions of the terrain and of the height scan, in meters; see `scaling`."""

    max_step_height: float = opt(
        0.125,
        help="Height of stairs and obstacles at the top curriculum level.",
        gt=0,
        le=MAX_STEP_HEIGHT_M,
    )
    tread_depth: float = opt(
        0.31,
        help="Depth of a stair tread, and cell size of all terrains.",
        ge=TREAD_DEPTH_RANGE_M[0],
        le=TREAD_DEPTH_RANGE_M[1],
    )
    height_scan: bool = opt(True, help="Whether the policy observes the terrain's heights.")
    scan_x: tuple[float, ...] = opt(
        (-0.3, -0.2, -0.1, 0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7),
        help="Forward coordinates of the height scan grid, relative to the base.",
    )
    scan_y: tuple[float, ...] = opt(
        (-0.2, -0.1, 0.0, 0.1, 0.2),
        help="Leftward coordinates of the height scan grid, relative to the base.",
    )

    def __post_init__(self) -> None:
        """Validate the field ranges and the scan grid."""
        validate_fields(self)
        for name, values in (("scan_x", self.scan_x), ("scan_y", self.scan_y)):
            if not 0 < len(values) <= MAX_SCAN_GRID_SIDE or list(values) != sorted(set(values)):
                raise UserError(
                    f"ground.{name} requires 1 to {MAX_SCAN_GRID_SIDE} increasing coordinates",
                    "to train without a height scan, set ground.height_scan to false",
                )


@dataclass(frozen=True, slots=True, kw_only=True)
class LocomotionConfig(SeededConfig):
    """Environment, reward and PPO settings shared by `walk train` and `walk study`."""

    robots: int = opt(
        512, help="Number of parallel environments (robots).", ge=1, le=65_536, cli_name="num-envs"
    )
    steps: int = opt(
        24,
        help="Rollout length: control steps per environment between PPO updates.",
        ge=1,
        cli_name="num-steps-per-env",
    )
    samples: int = opt(
        2_211_840,
        help="Total number of control steps to train for, summed over all environments.",
        ge=1,
        may_change=True,
        legacy=3_072_000,
    )
    commands: CommandMode = opt(
        "forward",
        help="Velocity commands to train on: forward only, or any direction with turning.",
    )
    slopes: bool = opt(
        False, help="Train with a slope curriculum that gets steeper as each robot improves."
    )
    terrain: TerrainName = opt(
        "flat",
        help=(
            "Ground to train on; mixed combines the others with slopes. Uneven terrain makes "
            "rough the default preset."
        ),
    )
    curriculum: bool = opt(
        True,
        help="Raise each robot's terrain level as it improves, instead of sampling all levels.",
    )
    asymmetric: bool = opt(
        False, help="Hide the base linear velocity from the actor; only the critic observes it."
    )
    randomise: tuple[RandomizationName, ...] = opt(
        (),
        help="Comma-separated domain randomizations: friction, mass, pushes, noise.",
        cli_name="randomize",
    )
    robot_size: float | None = opt(
        None,
        help=(
            "Size of the robot relative to the built-in one. It scales the default terrain and "
            "height scan, and the commanded speeds. Default: the ratio of the standing heights."
        ),
        ge=0.05,
        le=20,
        legacy=1.0,
    )
    learn: PpoConfig = opt(PpoConfig(), help="PPO hyperparameters.")
    reward: RewardConfig = opt(RewardConfig(), help="Weights of the reward terms.", flag=False)
    ground: GroundConfig = opt(GroundConfig(), help="Terrain dimensions.", flag=False)

    def __post_init__(self) -> None:
        """Validate the field ranges and the terrain options."""
        validate_fields(self)
        if self.slopes and self.terrain != "flat":
            raise UserError(
                f"--slopes cannot be combined with --terrain {self.terrain}",
                "--terrain mixed already includes slopes",
            )
        if not self.curriculum and self.terrain == "flat":
            raise UserError("--no-curriculum requires uneven terrain", "add --terrain mixed")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainConfig(LocomotionConfig):
    """Configuration of `mlscale walk train`."""

    init_from: Path | None = opt(
        None,
        help="Initialize the policy from another run of the same robot; observations may differ.",
        metavar="RUN",
    )
    robot: Path | None = opt(
        None,
        help="MJCF or URDF file of a quadruped with 12 joints. Default: the built-in robot.",
        metavar="FILE",
        section="Custom robot",
    )
    feet: tuple[str, ...] = opt(
        (),
        help=(
            "Comma-separated names of the custom robot's four foot geoms or URDF links. Default: "
            "the lowest geom of each leg."
        ),
        section="Custom robot",
    )
    home_pose: tuple[float, ...] = opt(
        (),
        help=(
            "Comma-separated joint angles of the standing pose, in radians: three for every leg, "
            "or all twelve. Default: the file's keyframe."
        ),
        section="Custom robot",
    )
    forward_axis: Literal["auto", "x", "-x", "y", "-y"] = opt(
        "auto",
        help="Axis of the custom robot's base that points forward. auto derives it from the legs.",
        section="Custom robot",
    )
    stiffness: float | None = opt(
        None,
        help=(
            "Joint stiffness (P gain) of the custom robot, in N m/rad. Default: read from the "
            "file, or derived from the robot's mass."
        ),
        gt=0,
        section="Custom robot",
    )
    damping: float | None = opt(
        None,
        help=(
            "Joint damping (D gain) of the custom robot, in N m s/rad. Default: read from the "
            "file, or derived from the robot's mass."
        ),
        gt=0,
        section="Custom robot",
    )
    device: str = opt(
        "auto",
        help="Device to train on: auto, cpu, cuda or cuda:N. CUDA requires the 'gpu' extra.",
        may_change=True,
    )
    threads: int | None = opt(
        None,
        help="Number of CPU threads for simulation and training. Default: all cores.",
        ge=1,
        may_change=True,
    )
    checkpoint_every_s: float = opt(
        60.0, help="Seconds between checkpoints.", gt=0, may_change=True
    )
    tensorboard: bool = opt(
        False,
        help="Same as --log-to tensorboard.",
        may_change=True,
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate the device and the custom robot options."""
        LocomotionConfig.__post_init__(self)
        check_device_name(self.device)
        if self.device == "mps":
            raise UserError(
                "robot simulation does not support --device mps",
                "use --device cpu or --device cuda",
            )
        if self.robot is None and (self.feet or self.home_pose or self.stiffness or self.damping):
            raise UserError(
                "--feet, --home-pose, --stiffness and --damping require a custom --robot"
            )
        if self.robot is None and self.forward_axis != "auto":
            raise UserError("--forward-axis requires a custom --robot")


@dataclass(frozen=True, slots=True, kw_only=True)
class EvalConfig(SeededConfig):
    """Configuration of `mlscale walk eval`."""

    run: Path = opt(help="Run directory of `mlscale walk train`.", argument=True, metavar="RUN")
    robots: int = opt(
        512,
        help="Number of robots to evaluate on flat ground.",
        ge=1,
        le=65_536,
        cli_name="num-envs",
    )
    speed: float = opt(0.5, help="Commanded forward speed, in m/s.", gt=0, le=3)
    slopes: bool = opt(
        True, help="Also find the steepest uphill and downhill slopes that the policy can walk."
    )
    terrain: bool | None = opt(
        None,
        help=(
            "Also measure success on stairs, rough ground and obstacles. Default: for a policy "
            "that was trained on terrain, or with other --step-heights or --terrain-envs."
        ),
    )
    step_heights: tuple[float, ...] = opt(
        (0.025, 0.05, 0.075, 0.1),
        help=(
            "Comma-separated step heights of the terrain evaluation, in meters. The default scales "
            "with the robot's size."
        ),
        gt=0,
        le=1,
    )
    terrain_envs: int = opt(
        64, help="Number of robots per terrain type and step height.", ge=1, le=65_536
    )

    def __post_init__(self) -> None:
        """Validate the field ranges and the step heights."""
        validate_fields(self)
        if not self.step_heights:
            raise UserError("--step-heights requires at least one value", "or pass --no-terrain")


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchConfig(SeededConfig):
    """Configuration of `mlscale walk watch`."""

    run: Path = opt(help="Run directory of `mlscale walk train`.", argument=True, metavar="RUN")
    terrain: Literal["flat", "stairs-up", "stairs-down", "rough", "obstacles"] | None = opt(
        None,
        help=(
            "Ground to walk on; --seed selects the layout. Default: a terrain that the policy was "
            "trained on, or flat with --slope."
        ),
    )
    step_height: float | None = opt(
        None,
        help=(
            "Step height of the terrain, in meters. Default: 0.1, or 80% of the run's "
            "ground.max_step_height if that was changed."
        ),
        gt=0,
        le=1,
    )
    slope: float = opt(0.0, help="Ground slope in degrees; positive is uphill.", ge=-45, le=45)
    format: Literal["mp4", "gif"] = opt("mp4", help="Video format (requires the 'video' extra).")

    def __post_init__(self) -> None:
        """Validate the field ranges and that the options describe a single ground."""
        validate_fields(self)
        if self.slope and self.terrain not in (None, "flat"):
            raise UserError(
                f"--slope cannot be combined with --terrain {self.terrain}",
                "a slope is a tilted plane; omit one of the two options",
            )
        if self.step_height is not None and (self.slope or self.terrain == "flat"):
            option = "--slope" if self.slope else "--terrain flat"
            raise UserError(
                f"--step-height cannot be combined with {option}",
                "a plane has no steps; omit one of the two options",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportConfig(SeededConfig):
    """Configuration of `mlscale walk export`."""

    run: Path = opt(help="Run directory of `mlscale walk train`.", argument=True, metavar="RUN")
    layout: ExportLayout = opt(
        "mlscale",
        help="Convention for the ONNX tensor names, observation order and height scan.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StudyConfig(SeededConfig):
    """Configuration of `mlscale walk study`."""

    batch: int = opt(
        12_288,
        help="Samples per PPO update (environments x rollout length), fixed across runs.",
        ge=2,
        cli_name="batch-size",
    )
    split: tuple[int, ...] = opt(
        (128, 512, 2_048, 6_144),
        help="Comma-separated numbers of parallel environments to compare.",
        ge=1,
        cli_name="num-envs",
    )
    samples: int = opt(
        1_241_088, help="Control steps per training run, summed over all environments.", ge=1
    )
    seeds: int = opt(
        3, help="Number of seeds per configuration, counting up from --seed.", ge=1, may_change=True
    )
    commands: CommandMode = opt(
        "forward",
        help="Velocity commands to train on: forward only, or any direction with turning.",
    )
    learn: PpoConfig = opt(PpoConfig(), help="PPO hyperparameters.", flag=False)
    reward: RewardConfig = opt(RewardConfig(), help="Weights of the reward terms.", flag=False)
    engine: EngineName = opt(
        "local",
        help="Execution engine for the training runs: local processes or Ray.",
        may_change=True,
    )
    workers: int | None = opt(
        None, help="Number of training runs to execute in parallel.", ge=1, may_change=True
    )
    log_to: TrackerNames = log_to_option()

    def __post_init__(self) -> None:
        """Validate that the environment counts are unique and divide the batch size."""
        validate_fields(self)
        if len(set(self.split)) != len(self.split) or not self.split:
            raise UserError("--num-envs requires at least one value, without duplicates")
        uneven = [num for num in self.split if self.batch % num]
        if uneven:
            raise UserError(
                f"--batch-size {self.batch} is not divisible by {uneven[0]} environments",
                f"use e.g. --batch-size {self.batch - self.batch % uneven[0] or uneven[0]}",
            )
