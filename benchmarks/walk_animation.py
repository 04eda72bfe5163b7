"""Convert a `walk watch` video of stair climbing to the small GIF in the README.

    mlscale walk watch RUN --terrain stairs-up --step-height 0.1 --out runs/stairs
    python benchmarks/walk_animation.py runs/stairs/episode.mp4 docs/images/stair_climbing.gif

A fixed palette of the scene's colors keeps the file small and the feet orange. Requires the `video`
extra.
"""

import argparse
import itertools
from contextlib import closing
from pathlib import Path

import imageio_ffmpeg
from PIL import Image

FRAME_STRIDE = 2
CROP_BOX, SIZE = (48, 114, 432, 402), (320, 240)
"""The region around the robot, below the caption, and its size in the GIF."""
PALETTE = (
    "d0d3db", "c5c8d3", "a9abb4", "8d8f97", "6c6d71",  # treads, risers and shadows
    "41536c", "2b384a",  # body
    "c85a08",  # feet
)  # fmt: skip


def main() -> None:
    """Write the GIF and print its size."""
    parser = argparse.ArgumentParser(description="Convert a walk watch video to a small GIF.")
    parser.add_argument("video", type=Path)
    parser.add_argument("gif", type=Path)
    parser.add_argument("--start", type=float, default=1.0, help="start time in seconds")
    parser.add_argument("--length", type=float, default=4.0, help="duration in seconds")
    args = parser.parse_args()

    palette = Image.new("P", (1, 1))
    palette.putpalette(bytes.fromhex("".join(PALETTE)))
    with closing(imageio_ffmpeg.read_frames(str(args.video))) as reader:
        info = next(reader)
        first, last = (round(info["fps"] * s) for s in (args.start, args.start + args.length))
        frames = [
            Image.frombytes("RGB", info["size"], pixels)
            .resize(SIZE, Image.Resampling.BOX, CROP_BOX)
            .quantize(palette=palette, dither=Image.Dither.NONE)
            for pixels in itertools.islice(reader, first, last, FRAME_STRIDE)
        ]
    duration_ms = 1000 * FRAME_STRIDE / info["fps"]
    # The camera moves, so whole frames compress better than the differences that `optimize` stores.
    frames[0].save(
        args.gif,
        save_all=True,
        append_images=frames[1:],
        duration=duration_ms,
        loop=0,
        optimize=False,
    )
    print(f"{args.gif}: {len(frames)} frames, {args.gif.stat().st_size / 1000:.0f} kB")


if __name__ == "__main__":
    main()
