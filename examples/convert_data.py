"""Convert published data sets to the folders and .npz files that drlctl reads.

IDX files, like train-images-idx3-ubyte.gz, become OUT/PART/CLASS/*.png:
    python examples/convert_data.py idx MNIST OUT

CIFAR-10's binary batches become OUT/PART/CLASS/*.png:
    python examples/convert_data.py cifar BATCHES OUT

The sensor files sXX/sXX_YY_sp.csv become OUT/sXX.npz, one for each person:
    python examples/convert_data.py sensors FOLDER OUT

The sensor files are those of Matey-Sanz, Casteleyn and Granell, Data in Brief 51, 2023, 109809,
unpacked.
"""

import argparse
import gzip
from pathlib import Path

import numpy as np
from PIL import Image

ACTIVITIES = ["SEATED", "SITTING_DOWN", "STANDING_UP", "TURNING", "WALKING"]
# Samples per window. Windows do not overlap, so those that a job holds back are new to the network.
WINDOW = 128


def write_images(folder: Path, prefix: str, images: np.ndarray, labels: np.ndarray) -> None:
    """Write uint8 [N, H, W] or [N, H, W, 3] into the subfolders of their classes."""
    for number, (image, label) in enumerate(zip(images, labels, strict=True)):
        (folder / str(label)).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / str(label) / f"{prefix}-{number}.png")


def read_idx(file: Path) -> np.ndarray:
    """The bytes of an IDX file, in the shape that its header names."""
    content = file.read_bytes()
    if file.suffix == ".gz":
        content = gzip.decompress(content)
    shape = np.frombuffer(content, ">u4", count=content[3], offset=4)
    return np.frombuffer(content, np.uint8, offset=4 + shape.nbytes).reshape(shape)


def convert_idx(source: Path, out: Path) -> None:
    """Each file of images has a file of labels beside it."""
    for file in source.glob("*images-idx3*"):
        labels = file.with_name(file.name.replace("images-idx3", "labels-idx1"))
        part = "train" if "train" in file.name else "test"
        write_images(out / part, file.stem, read_idx(file), read_idx(labels))


def convert_cifar(source: Path, out: Path) -> None:
    """A record is a label and three planes of 32 x 32 bytes."""
    for file in source.glob("*batch*.bin"):
        records = np.fromfile(file, np.uint8).reshape(-1, 1 + 3 * 32 * 32)
        part = "test" if "test" in file.name else "train"
        write_images(
            out / part,
            file.stem,
            records[:, 1:].reshape(-1, 3, 32, 32).transpose(0, 2, 3, 1),
            records[:, 0],
        )


def convert_sensors(source: Path, out: Path) -> None:
    """An example is float32 [6, WINDOW], and has the most frequent label of its samples."""
    for person in source.glob("s[0-9][0-9]"):
        inputs, labels = [], []
        for file in sorted(person.glob("*_sp.csv")):
            rows = np.loadtxt(file, str, delimiter=",", skiprows=1, ndmin=2)
            for end in range(WINDOW, len(rows) + 1, WINDOW):
                window = rows[end - WINDOW : end]
                inputs.append(window[:, :6].T.astype(np.float32))
                labels.append(np.argmax([np.sum(window[:, -1] == name) for name in ACTIVITIES]))
        out.mkdir(parents=True, exist_ok=True)
        np.savez(out / f"{person.name}.npz", inputs=inputs, labels=labels, classes=ACTIVITIES)


FORMATS = {"idx": convert_idx, "cifar": convert_cifar, "sensors": convert_sensors}
parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("format", choices=FORMATS)
parser.add_argument("source", type=Path)
parser.add_argument("out", type=Path)
options = parser.parse_args()
FORMATS[options.format](options.source, options.out)
if not options.out.exists():
    parser.error(f"{options.source} has no files in the format {options.format}")
