"""Profiles from tables: the documented form, published forms, and errors that name the place."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from drlctl.runtime.errors import InvalidConfig, InvalidTable
from drlctl.runtime.profiling.profile import Profile, StagesCost
from drlctl.runtime.profiling.tables.assemble import build_table_profile, merge_blocks
from drlctl.runtime.profiling.tables.config import TableConfig, load_tables
from drlctl.runtime.profiling.tables.measured import ExitShares
from drlctl.runtime.profiling.tables.predictions import make_predictions

TABLE = """\
tier,block,seconds,bytes,accuracy,leaves,joules
,0,,1000,,,
device,1,0.2,400,0.6,0.5,2
device,2,0.3,8,0.8,,3
edge,1,0.02,400,,,1
edge,2,0.03,8,,,1
"""


def read(folder: Path, text: str, **config: object) -> Profile:
    """The profile of a table with this text."""
    (folder / "net.csv").write_text(text, encoding="utf-8")
    return build_table_profile([TableConfig(file=str(folder / "net.csv"), **config)])  # type: ignore[arg-type]


def test_the_documented_form(tmp_path: Path) -> None:
    profile = read(tmp_path, TABLE)
    info = profile.variants["fp32"]
    assert (profile.model, profile.table, profile.exit_ends) == ("net", "net.csv", (1, 2))
    assert info.stage_s == {"device": (0.2, 0.3), "edge": (0.02, 0.03), "cloud": ()}
    assert info.cut_bytes == (1000, 400, 8)
    assert info.accuracy["test"] == (0.6, 0.8)
    assert profile.read_exits_taken("fp32", "test").mean() == 0.5
    assert info.joules((1, 2), 2) == 2 + 1
    assert info.can_run((1, 2), 2)
    assert not info.can_run((1, 1), 2)  # block 2 would run in the cloud


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "device,2,0.3",
            "device,2,soon",
            r"net.csv, line 4, column 'seconds': expected a number >= 0, got 'soon'",
        ),
        ("device,2,0.3", "device,2,", r"line 4, column 'seconds': it is empty"),
        (
            "device,2,0.3",
            "phone,2,0.3",
            r"line 4, column 'tier': expected device, edge or cloud, got 'phone'",
        ),
        (
            "device,2,",
            "device,two,",
            r"line 4, column 'block': expected a number like 3, or two cuts like 2-5, got 'two'",
        ),
        (",0.8,", ",80,", r"line 4, column 'accuracy': expected a number from 0 to 1, got '80'"),
        (
            "edge,2,0.03,8,,,1\n",
            "edge,2\n",
            r"line 6: expected 7 cells, one for each column, got 2",
        ),
        ("edge,1,0.02,400,,,1\n", "", r"no time of block 1 on edge"),
        (",0,,1000,,,\n", "", r"no size of the input: add a row with block 0"),
        (
            "tier,block,seconds",
            "place,block,time",
            r"needs the columns tier, .* and tier, seconds are missing; the file has place, block",
        ),
    ],
)
def test_errors_name_the_place(tmp_path: Path, old: str, new: str, message: str) -> None:
    assert old in TABLE
    with pytest.raises(InvalidTable, match=message):
        read(tmp_path, TABLE.replace(old, new))


def test_a_table_of_several_models_needs_a_choice(tmp_path: Path) -> None:
    text = "model,tier,block,seconds,bytes\na,device,1,0.1,1\nb,device,1,0.2,1\n"
    with pytest.raises(InvalidTable, match=r"several models; name one .*: a, b"):
        read(tmp_path, text, input_bytes=5)
    profile = read(tmp_path, text, input_bytes=5, model="b")
    assert (profile.model, profile.variants["fp32"].stage_s["device"]) == ("b", (0.2,))


def test_columns_of_another_form(tmp_path: Path) -> None:
    """Machines, units, names and the first number of a foreign table are settings, not code."""
    text = (
        "machine,layer,time ms,size kB,clock\npi,0,20,3,600.0\npi,1,40,1,600.0\n"
        "server,0,2,3,600.0\nserver,1,4,1,600.0\nother,0,9,9,1\n"
    )
    profile = read(
        tmp_path,
        text,
        columns={
            "tier": "{machine}",
            "block": "{layer}",
            "seconds": "{time ms}",
            "bytes": "{size kB}",
            "variant": "at {clock}",
        },
        scale={"seconds": 0.001, "bytes": 1000},
        tiers={"device": "pi", "cloud": "server"},
        first_block=0,
        input_bytes=7,
    )
    info = profile.variants["at 600"]
    assert info.stage_s == {"device": (0.02, 0.04), "edge": (), "cloud": (0.002, 0.004)}
    assert info.cut_bytes == (7, 3000, 1000)


def test_a_machine_that_the_table_lacks(tmp_path: Path) -> None:
    with pytest.raises(
        InvalidTable, match=r"net.csv has no machine 'jetson', which `tiers` calls edge"
    ):
        read(tmp_path, TABLE, tiers={"device": "device", "edge": "jetson"})


def test_blocks_that_were_measured_together(tmp_path: Path) -> None:
    text = (
        "tier,block,seconds,bytes\n,0,,9\ndevice,0-1,0.5,4\ndevice,0-1,0.7,4\nedge,1-2,0.1,1\n"
        "edge,0-2,0.15,1\n"
    )
    info = read(tmp_path, text).variants["fp32"]
    assert info.runs["device"] == {"0-1": StagesCost(0.6)}  # the mean of repeated measurements
    assert [cuts for cuts in ((0, 0), (0, 2), (1, 1), (1, 2), (2, 2)) if info.can_run(cuts, 2)] == [
        (0, 2),
        (1, 2),
    ]
    assert info.compute_s("edge", 0, 2) == 0.15


def test_merged_blocks(tmp_path: Path) -> None:
    rows = "".join(f"device,{block},{block},{10 * block}\n" for block in range(1, 5))
    profile = read(tmp_path, f"tier,block,seconds,bytes\n,0,,7\n{rows}", cuts=(3,))
    info = profile.variants["fp32"]
    assert (info.stage_s["device"], info.cut_bytes) == ((6, 4), (7, 30, 40))
    assert (profile.exit_ends, profile.table_cuts) == ((2,), (0, 3, 4))
    with pytest.raises(InvalidTable, match=r"block 9, but net.csv has only"):
        merge_blocks(profile, (9,))


def test_answers_have_the_given_shares() -> None:
    """A small model is right for 60 %, and sends up the 30 % for which only the large one, right
    for 75 %, is right.
    """
    (small, large), taken = make_predictions(
        [ExitShares(0.6, 0.7, 0.6 / 0.7, 0.0), ExitShares(0.75, leaving_accuracy=1.0)]
    )
    assert (small.count("1"), large.count("1"), taken.count("0")) == (3000, 3750, 3500)
    right = [(small, large)[int(exit)][index] for index, exit in enumerate(taken)]
    assert right.count("1") == 3000 + 1500


def test_scission(tmp_path: Path) -> None:
    text = """\
tier,machine,model,block_index,input_layer,output_layer,latency_s,output_bytes
device,pi,vgg16,0,0,1,0.5,100
device,pi,vgg16,1,2,2,0.25,50
"""
    info = read(tmp_path, text, model="vgg16").variants["fp32"]
    assert (info.stage_s["device"], info.cut_bytes) == ((0.5, 0.25), (224 * 224 * 3 * 4, 100, 50))


@pytest.mark.parametrize(
    "columns",
    ["block_index,latency_s,output_bytes", "block,seconds,bytes"],
    ids=["Scission", "documented"],
)
def test_two_machines_of_a_tier_are_not_averaged(tmp_path: Path, columns: str) -> None:
    text = (
        f"tier,machine,model,{columns}\ndevice,pi,net,0,1,9\ndevice,pi,net,1,1,9\n"
        "cloud,gpu,net,1,0.01,9\ncloud,cpu,net,1,0.13,9\n"
    )
    with pytest.raises(
        InvalidTable, match="line 5: expected one machine as the cloud, got 'gpu' and 'cpu'"
    ):
        read(tmp_path, text)


def test_tiers_choose_among_machines(tmp_path: Path) -> None:
    text = (
        "tier,machine,model,block_index,latency_s,output_bytes\ndevice,pi,net,0,1,9\n"
        "cloud,gpu,net,0,0.01,9\ncloud,cpu,net,0,0.13,9\n"
    )
    assert read(tmp_path, text, tiers={"device": "pi", "cloud": "gpu"}).variants["fp32"].stage_s[
        "cloud"
    ] == (0.01,)


def test_dynasplit(tmp_path: Path) -> None:
    head = (
        "accuracy,avg energy edge (J),avg latency edge (ms),avg latency cloud (ms),avg energy"
        " cloud (J),tensor size (KB),cpu-freq,layer"
    )
    text = f"""\
{head},edge-accelerator,server-accelerator
0.6,0.5,10,80,60,2,1800.0,0.0,off,True
0.6,1,100,70,50,1,1800.0,1.0,off,True
0.6,3,400,0,0,0,1800.0,2.0,off,False
"""
    profile = read(tmp_path, text)
    served, alone = profile.variants["1800-off-True"], profile.variants["1800-off-False"]
    assert served.runs["edge"] == {"0-2": StagesCost(0.09, 60.5), "1-2": StagesCost(0.07, 50)}
    assert served.joules((1, 2), 2) == 51
    assert alone.runs == {"device": {"0-2": StagesCost(0.4, 3)}}
    assert served.cut_bytes[:2] == (2048, 1024)


def test_portend(tmp_path: Path) -> None:
    latencies = "instance,cores,model,partition_start,partition_end,latency_1,latency_2,latency_3\n"
    latencies += "".join(
        f"{machine},,Net,1,{end},{end * 10},{end * 10},99\n"
        for machine in ("pi", "pc")
        for end in (1, 2)
    )
    exits = "model,split,exit_partition,threshold,n_exited,n_correct\n" + "".join(
        f'Net,validation,"[1, {end}]",{threshold},{exited},{right}\n'
        for end, threshold, exited, right in (
            (1, 0.1, 50, 45),
            (1, 1.0, 100, 60),
            (2, 0.1, 100, 80),
            (2, 1.0, 100, 80),
        )
    )
    for name, text in (("partition_latency", latencies), ("exit_rates", exits)):
        with gzip.open(tmp_path / f"{name}.csv.gz", "wt") as file:
            file.write(text)

    (tmp_path / "intermediate_data.txt").write_text(
        "---- Net DATA\n {0: torch.Size([1, 3, 2, 2]), 1: torch.Size([1, 5])}"
    )
    config = TableConfig(
        file=str(tmp_path / "partition_latency.csv.gz"),
        tiers={"device": "pi", "edge": "pc"},
        exits=(1,),
        threshold=0.1,
    )
    profile = build_table_profile([config])
    info = profile.variants["fp32"]
    assert info.stage_s == {"device": (0.01, 0.01), "edge": (0.01, 0.01), "cloud": ()}
    assert info.cut_bytes[:2] == (12 * 4 + 871, 5 * 4 + 871)
    assert (info.accuracy["test"], profile.read_exits_taken("fp32", "test").mean()) == (
        (0.6, 0.8),
        0.5,
    )
    for name, damaged, message in (
        ("exit_rates", exits.replace("[1, 2]", "[]"), "line 4, column 'exit_partition'"),
        ("partition_latency", latencies.replace("10,10,99", ",,"), "line 2: expected a time"),
    ):
        whole = (tmp_path / f"{name}.csv.gz").read_bytes()
        (tmp_path / f"{name}.csv.gz").write_bytes(gzip.compress(damaged.encode()))
        with pytest.raises(InvalidTable, match=message):
            build_table_profile([config])
        (tmp_path / f"{name}.csv.gz").write_bytes(whole)


def test_a_file_that_describes_tables(tmp_path: Path) -> None:
    (tmp_path / "net.csv").write_text(TABLE, encoding="utf-8")
    (tmp_path / "net.toml").write_text(
        '[[tables]]\nfile = "net.csv"\nmodel = "mine"\n', encoding="utf-8"
    )
    assert build_table_profile(load_tables(tmp_path / "net.toml")).model == "mine"
    (tmp_path / "net.toml").write_text(
        '[[tables]]\nfile = "net.csv"\nmodell = "mine"\n', encoding="utf-8"
    )
    with pytest.raises(InvalidConfig, match="did you mean 'model'"):
        load_tables(tmp_path / "net.toml")


def test_a_share_is_checked_after_its_scale(tmp_path: Path) -> None:
    text = "tier,block,seconds,bytes,accuracy\ndevice,1,0.2,8,{0}\nedge,1,0.02,8,{0}\n"
    in_percent = read(tmp_path, text.format(50), input_bytes=5, scale={"accuracy": 0.01})
    assert in_percent.variants == read(tmp_path, text.format(0.5), input_bytes=5).variants
    with pytest.raises(InvalidTable, match="from 0 to 100"):
        read(tmp_path, text.format(101), input_bytes=5, scale={"accuracy": 0.01})
