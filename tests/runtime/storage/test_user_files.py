"""Each kind of file that users write gives the same result however it is saved, or is refused."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from drlctl.envs.arrivals import replay_arrival_times
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.tensor_types import TensorType
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.keys.keyring import read_token
from drlctl.runtime.messages import TIERS
from drlctl.runtime.models.added.texts import read_texts
from drlctl.runtime.models.datasets.arrays import read_arrays, split_by_example
from drlctl.runtime.profiling.tables.assemble import build_table_profile
from drlctl.runtime.profiling.tables.config import TableConfig, load_tables
from drlctl.runtime.storage import tables, text
from drlctl.runtime.storage.class_names import read_class_names
from drlctl.runtime.transport.link_rates import TraceRate, draw_trace


def read_measurements(path: Path) -> object:
    return {
        name: (info.stage_s["device"], info.cut_bytes, info.accuracy["test"])
        for name, info in build_table_profile(load_tables(path)).variants.items()
    }


def read_arrivals(path: Path) -> object:
    """The first two arrivals of two devices, with a mean gap of 1 s."""
    return [
        replay_arrival_times(str(path), None, 1.0, 2, device).round(6).tolist() for device in (0, 1)
    ]


def read_trace(path: Path) -> object:
    config = TraceRate(path=str(path), from_start=True, direction="up")
    return (draw_trace(config, 0, "uplink", "up")[::5] * 8 / 1e6).tolist()


def read_samples(path: Path) -> object:
    found = read_arrays(path)
    return found.inputs["input"].tolist(), [found.classes[label] for label in found.labels]


def read_scenario(path: Path) -> object:
    scenario = load_scenario(str(path))
    return scenario.name, scenario.workload.rate_per_s


TOKEN = "a-password-from-an-editor"
NAMES = ("person", "café", "dog")
KINDS: dict[str, tuple[Callable[[Path], object], str, object]] = {
    "measurements.csv": (
        read_measurements,
        "tier,block,seconds,bytes,variant,accuracy\n,0,,602112,,\n"
        "device,1,1.125,4000,big,0.9\ndevice,1,0.06,4000,léger,0.7\n",
        {"big": ((1.125,), (602112, 4000), (0.9,)), "léger": ((0.06,), (602112, 4000), (0.7,))},
    ),
    "arrivals.csv": (read_arrivals, "time_s\n0.25\n0.75\n2.25\n", [[0.5, 2.0], [0.5, 2.0]]),
    "devices.csv": (
        read_arrivals,
        "time_s,device\n0.25,café\n0.75,café\n1,yard\n2.5,yard\n",
        [[0.5, 1.0], [1.5, 3.0]],
    ),
    "trace.csv": (read_trace, "t,mbps,direction\n0,1.5,up\n0,9,down\n0.5,2,up\n1,4,up\n", [1.5, 2]),
    "samples.csv": (
        read_samples,
        "length,width,label\n5.5,-3,rosé\n6.25,2,iris\n",
        ([[5.5, -3], [6.25, 2]], ["rosé", "iris"]),
    ),
    "classes.csv": (read_class_names, "id,name\n1,café\n0,person\n2,dog\n", NAMES),
    "trace.jsonl": (
        read_trace,
        '{"t": [0, 0.5, 1], "mbps": [1.5, 2, 4], "direction": "up"}\n',
        [1.5, 2],
    ),
    "classes.txt": (read_class_names, "person\ncafé\ndog\n", NAMES),
    "numbered.txt": (read_class_names, "0 person\n1 café\n2 dog\n", NAMES),
    "classes.json": (read_class_names, '["person",\n"café", "dog"]\n', NAMES),
    "texts.txt": (read_texts, "très bon\nquery\tpassage\n", [["très bon"], ["query", "passage"]]),
    "http.token": (lambda path: read_token(path.parent), f"{TOKEN}\n", TOKEN),
    "scenario.toml": (
        read_scenario,
        'name = "café"\nextends = "calm"\nworkload.rate_per_s = 2.5\n',
        ("café", 2.5),
    ),
}
TABLES = [name for name in KINDS if name.endswith(".csv")]

SAVED: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "byte order mark": lambda plain: plain.encode("utf-8-sig"),
    "UTF-16": lambda plain: plain.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 big-endian": lambda plain: f"\ufeff{plain}".encode("utf-16-be"),
    "CRLF": lambda plain: plain.replace("\n", "\r\n").encode(),
    "CR": lambda plain: plain.replace("\n", "\r").encode(),
    "no last line end": lambda plain: plain.rstrip().encode(),
    "blank last lines": lambda plain: f"{plain}\n  \n".encode(),
}


def change_rows(plain: str, change: Callable[[int, list[str]], list[str]]) -> str:
    rows = (change(number, line.split(",")) for number, line in enumerate(plain.splitlines()))
    return "".join(",".join(cells) + "\n" for cells in rows)


TYPED: dict[str, Callable[[str], str]] = {
    "semicolons": lambda plain: plain.replace(",", ";"),
    "decimal commas": lambda plain: plain.replace(",", ";").replace(".", ","),
    "quoted decimal commas": lambda plain: change_rows(
        plain, lambda _, cells: [f'"{cell.replace(".", ",")}"' for cell in cells]
    ),
    "tabs": lambda plain: plain.replace(",", "\t"),
    "spaces": lambda plain: plain.replace(",", " , "),
    "capitals": lambda plain: change_rows(
        plain, lambda number, cells: [cell if number else cell.upper() for cell in cells]
    ),
    "empty rows": lambda plain: "\n" + plain.replace("\n", "\n\n", 2) + ",,\n" * ("," in plain),
    "title": lambda plain: f"Measured in the lab, March\n\n{plain}",
    "details above": lambda plain: f"Device;Pixel 6\nRows;3\n{plain.replace(',', ';')}",
    "separator line": lambda plain: f"sep=;\n{plain.replace(',', ';')}",
    "index of pandas": lambda plain: change_rows(
        plain, lambda number, cells: [str(number - 1) if number else "", *cells]
    ),
    "last separator": lambda plain: plain.replace("\n", ",\n"),
    "totals": lambda plain: plain + "Total" + ",7" * plain.partition("\n")[0].count(",") + "\n",
}


def read(folder: Path, kind: str, content: str | bytes) -> object:
    path = folder / kind
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return KINDS[kind][0](path)


@pytest.mark.parametrize("way", SAVED)
@pytest.mark.parametrize("kind", KINDS)
def test_encodings_and_line_ends_change_nothing(tmp_path: Path, kind: str, way: str) -> None:
    _, plain, expected = KINDS[kind]
    assert read(tmp_path, kind, SAVED[way](plain)) == expected


@pytest.mark.parametrize("way", TYPED)
@pytest.mark.parametrize("kind", TABLES)
def test_the_layout_of_a_table_changes_nothing(tmp_path: Path, kind: str, way: str) -> None:
    _, plain, expected = KINDS[kind]
    assert read(tmp_path, kind, TYPED[way](plain)) == expected


@pytest.mark.parametrize("kind", sorted(set(TABLES) - {"samples.csv"}))
def test_columns_are_found_by_name(tmp_path: Path, kind: str) -> None:
    _, plain, expected = KINDS[kind]
    changed = change_rows(plain, lambda number, cells: [str(number or "run"), *cells[::-1]])
    assert read(tmp_path, kind, changed) == expected


@pytest.mark.parametrize("kind", ["trace.jsonl", "numbered.txt", "texts.txt", "scenario.toml"])
def test_empty_lines_change_nothing(tmp_path: Path, kind: str) -> None:
    _, plain, expected = KINDS[kind]
    assert read(tmp_path, kind, "\n" + plain.replace("\n", "\n \n")) == expected


@pytest.mark.parametrize("kind", ["trace.jsonl", "classes.txt", "classes.json", "scenario.toml"])
def test_a_title_is_refused_where_it_could_be_data(tmp_path: Path, kind: str) -> None:
    with pytest.raises(DrlctlError, match=kind):
        read(tmp_path, kind, f"Our shop\n\n{KINDS[kind][1]}")


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-32"])
@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"http.token"}))
def test_another_encoding_is_refused_with_the_fix(tmp_path: Path, kind: str, encoding: str) -> None:
    with pytest.raises(DrlctlError, match=rf"{kind}, line \d+: .*save it as UTF-8"):
        read(tmp_path, kind, f"{KINDS[kind][1]}é\n".encode(encoding))


@pytest.mark.parametrize(
    ("kind", "content"),
    [
        ("arrivals.csv", "0.25\n0.75\n2.25\n"),
        ("arrivals.csv", "0.25,512\n0.75,300\n2.25\n"),
        ("arrivals.csv", "when,size\n0.25,512\n0.75,300\n2.25\n"),
        ("arrivals.csv", ",0\n0,0.25\n1,0.75\n2,2.25\n"),
        ("arrivals.csv", "Unnamed: 0,when\n0,0.25\n1,0.75\n2,2.25\n"),
        ("arrivals.csv", "id,Timestamp\n1,0.25\n2,0.75\n3,2.25\n"),
        ("arrivals.csv", "Time (s)\n0.25\n0.75\n2.25\n"),
        (
            "arrivals.csv",
            "date,time\n2026-01-31,23:59:59.25\n2026-01-31,23:59:59.75\n2026-02-01,00:00:01.25\n",
        ),
        ("classes.txt", "Classes of the shop\nid,name\n0,person\n2,dog\n1,café\n"),
        ("classes.txt", "names:\n  0: person\n  1: 'café'\n  2: dog\n"),
        ("classes.txt", "0\tperson\n1\tcafe\u0301\n2\tdog\n"),
        ("classes.txt", '{"0": "person", "2": "dog", "1": "café"}'),
        ("samples.csv", "a,note,b,Class\n5.5,ok,-3,rosé\n6.25,,2,iris\n"),
        ("trace.csv", "Time (s),Mbit/s,direction\n0,1.5,Up\n0.5,2,up.\n1,4,up\n"),
        (
            "arrivals.csv",
            "size,timestamp\n9,2026-01-31 08:00:00\n4,2026-01-31 08:00:01\n7,2026-01-31 08:00:04\n",
        ),
        ("classes.csv", "Name\nperson\ncafé\ndog\n"),
        ("classes.csv", "person\ncafé\ndog\n"),
        ("classes.csv", "name,remarks\nperson,\ncafé,new\ndog,\n"),
        ("trace.jsonl", '{"t": [0, 0.5, 1], "mbps": [1.5, 2, 4], "direction": " Up"}'),
        ("samples.csv", ",0,1,label\n0,5.5,-3,rosé\n1,6.25,2,iris\n"),
    ],
)
def test_other_forms_give_the_same(tmp_path: Path, kind: str, content: str) -> None:
    assert read(tmp_path, kind, content) == KINDS[kind][2]


@pytest.mark.parametrize(
    ("content", "names"),
    [
        ("0 person\n1 bicycle\n3 dog\n", ("person", "bicycle", "2", "dog")),
        ("0 class 7\n1 class 9\n", ("class 7", "class 9")),
        ("1 star\n2 stars\n3 stars\n", ("1 star", "2 stars", "3 stars")),
        ("0 to 9\n10 to 19\n", ("0 to 9", "10 to 19")),
        ("20 km/h\n30 zone\n", ("20 km/h", "30 zone")),
        ("0\n1\n#\n[\n", ("0", "1", "#", "[")),
        ("tench, Tinca tinca\nname\n", ("tench, Tinca tinca", "name")),
    ],
)
def test_numbers_in_a_class_list(tmp_path: Path, content: str, names: tuple[str, ...]) -> None:
    assert read(tmp_path, "classes.txt", content) == names


HEAD = "tier,block,seconds,bytes\n,0,,100\n"


@pytest.mark.parametrize(
    ("kind", "content", "message"),
    [
        ("arrivals.csv", "0,25\n0,75\n2,25\n", "one number or two columns"),
        ("arrivals.csv", "time_s,note\n0,25,\n0,75,\n", "line 2: expected 2 cells"),
        ("arrivals.csv", "0,0.25\n1,0.75\n2,2.25\n", "column '1' or '2'"),
        ("arrivals.csv", "job,time\n17,0.25\n4,0.75\n", "column 'job' or 'time'"),
        ("arrivals.csv", "time_s;a\n1.250;x\n2.500;x\n", "may be 1250 or 1.2500"),
        ("arrivals.csv", "time_s\n1,250\n2,500\n", "may be 1250 or 1.2500"),
        ("arrivals.csv", "time\n01/02/2026 08:00\n", "line 2.*2026-01-31"),
        ("arrivals.csv", "day,at\n2026-01-01,8 AM\n2026-01-02,9 AM\n", "only a date"),
        ("arrivals.csv", 'time_s,note\n1,\n2,"open\n3,\n', "line 3.*quotes"),
        ("arrivals.csv", "time_s,time_s\n1,2\n3,4\n", "columns 1 and 2"),
        ("devices.csv", "time_s,device\n1,a\n2,a\n3,A\n4,A\n", "'a' and 'A'"),
        ("measurements.csv", HEAD + "device,1,0.1,4.000\n", "line 3.*thousands"),
        ("measurements.csv", HEAD + 'device,1,0.1,"12,845,184"\n', "line 3.*thousands"),
        ("measurements.csv", HEAD + "device,602112000,0.1,2\n", "line 3.*at most 1000 blocks"),
        ("trace.csv", "t,MBps\n0,1\n1,1\n", "in Mbit/s"),
        ("trace.csv", "time_ms,mbps\n0,1\n1,1\n", "in seconds"),
        ("trace.csv", "t,mbps,direction\n1,1,up\n0,1,up\n", "must not decrease"),
        ("samples.csv", "a,b,label\n1,,x\n1,2,y\n", "line 2, column 'b'"),
        ("samples.csv", "a,b,label\n1,2,0.5\n", "whole number"),
        ("samples.csv", "iris,1.5,2\nrose,3,4\n", "line 1.*header or the first row"),
        ("samples.csv", "n/a,1.5,2\n2,3,4\n", "line 1.*header or the first row"),
        ("arrivals.csv", "#DIV/0!,7\n1,3\n5,4\n", "line 1.*header or the first row"),
        ("classes.csv", "output,name\n1,dog\n0,person\n", "with the column index"),
        ("classes.txt", "Classes\nperson\ndog\n", "line 1.*header or a class"),
        ("classes.txt", "Our products:\nmilk\ntea\n", "line 1.*title"),
        ("classes.txt", "nc: 2\nnames: [person, dog]\n", "line 2"),
        ("classes.txt", "item {\n  id: 1\n  name: 'dog'\n}\n", "line 1"),
        ("classes.txt", "1 person\n2 dog\n", "from 1"),
        ("classes.txt", "0 person\n1 cat\n1 dog\n", "several names"),
        ("classes.txt", "0 person\n1 cat\ndog\n", "line 3"),
        ("classes.txt", "person\n\ndog\n", "line 2"),
        ("classes.txt", "person,cat,dog\n", "one name in each line"),
        ("classes.txt", "person,0\ndog,1\n", "a number and then a name"),
        ("classes.txt", "0 person\n999999999 dog\n", "at most"),
    ],
)
def test_an_ambiguous_file_is_refused(
    tmp_path: Path, kind: str, content: str, message: str
) -> None:
    with pytest.raises(DrlctlError, match=message):
        read(tmp_path, kind, content)


def test_what_is_skipped_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    read(tmp_path, "arrivals.csv", "Our shop\ntime_s,camera\n1,a\n2,a\nTotal,2\n")
    title, totals, column = caplog.messages
    assert "'Our shop'" in title
    assert "totals in line 5" in totals
    assert "camera" in column


def test_a_trace_without_the_chosen_direction_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, plain, expected = KINDS["trace.jsonl"]
    assert read(tmp_path, "trace.jsonl", plain + plain.replace("direction", "way")) == expected
    assert "lack the `tech` or `direction`" in caplog.text


@pytest.mark.parametrize("content", ["name\ndate\ntotal\n", "name,id\ndate,0\ntotal,1\n"])
def test_the_last_class_may_be_called_total(tmp_path: Path, content: str) -> None:
    assert read(tmp_path, "classes.csv", content) == ("date", "total")


def test_one_hot_columns_of_pandas_are_numbers(tmp_path: Path) -> None:
    found = read(tmp_path, "samples.csv", "age,is_red,label\n3,True,a\n4,FALSE,b\n")
    assert found == ([[3, 1], [4, 0]], ["a", "b"])


def test_too_large_files_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "MAX_CELLS", 100)
    with pytest.raises(DrlctlError, match="at most 100 are allowed"):
        read(tmp_path, "arrivals.csv", "1\n" * 101)

    monkeypatch.setattr(text, "MAX_TEXT_BYTES", 1 << 20)
    (tmp_path / "packed.csv.GZ").write_bytes(gzip.compress(b"1\n" * (1 << 20)))
    with pytest.raises(DrlctlError, match="more than 1 MiB"):
        read_arrivals(tmp_path / "packed.csv.GZ")


def test_a_table_with_too_many_partitions_is_refused_unless_it_has_cuts(tmp_path: Path) -> None:
    rows = (f"{tier},{block},0.1,9\n" for tier in TIERS for block in range(1, 1001))
    with pytest.raises(DrlctlError, match=r"501501 ways .* `cuts`"):
        read(tmp_path, "measurements.csv", HEAD + "".join(rows))
    config = TableConfig(file=str(tmp_path / "measurements.csv"), cuts=(500,))
    assert build_table_profile([config]).num_stages == 2


def test_cells_get_the_types_of_a_networks_inputs(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Town,note,Age,label\nGraz,x,16777217,1\nLinz,y,3,0\n")
    types = [
        TensorType(name="age", dtype="int64", shape=(None, 1)),
        TensorType(name="town", dtype="text", shape=(None,)),
    ]
    found = read_arrays(tmp_path / "a.csv", ["age", "town"])
    ages, towns = split_by_example(found, types, "a.csv")
    assert (ages.dtype, ages.tolist()) == (np.int64, [[[16777217]], [[3]]])
    assert len(towns) == 2
    assert (found.labels.tolist(), found.classes) == ([1, 0], ())


@pytest.mark.parametrize("header", ["", "0,1,2\n", "a,b,c\n", "Sensors\n\na,b,c\n"])
def test_the_columns_of_samples_must_fill_the_input(tmp_path: Path, header: str) -> None:
    (tmp_path / "a.csv").write_text(f"{header}0.1,2,3\n4,5,6\n")
    found = read_arrays(tmp_path / "a.csv", ["x"])
    own = TensorType(name="x", dtype="float64", shape=(None, 3))
    assert split_by_example(found, [own], "")[0].tolist() == [[[0.1, 2, 3]], [[4, 5, 6]]]
    with pytest.raises(DrlctlError, match="has 3 columns"):
        split_by_example(found, [TensorType(name="x", dtype="float32", shape=(None, 2))], "")
