"""Make a figure (PDF) and a LaTeX table from a run folder, in the layout of your paper."""

import argparse
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

import drlctl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("run", type=Path, help="folder that `drlctl evaluate` or `drlctl demo` wrote")
arguments = parser.parse_args()
summary = drlctl.load_summary(arguments.run)

mpl.rcParams |= {"font.size": 8, "pdf.fonttype": 42}
figure = Figure(figsize=(3.4, 2.2), layout="constrained")
axes = figure.add_subplot(xlabel="mean cost per request")
for row, (name, policy) in enumerate(reversed(summary.policies.items())):
    low, high = policy.cost_ci95
    colour = "tab:orange" if name == summary.learned else "tab:blue"
    axes.errorbar(
        policy.cost_mean,
        row,
        xerr=[[policy.cost_mean - low], [high - policy.cost_mean]],
        fmt="o",
        capsize=2,
        color=colour,
    )
axes.set_yticks(range(len(summary.policies)), labels=list(reversed(summary.policies)))
figure.savefig(arguments.run / "cost.pdf")

lines = [
    r"\begin{tabular}{lrrrrr}",
    r"policy & cost & 95\,\% interval & p95 (ms) & missed (\%) & accuracy (\%) \\ \hline",
]
for name, policy in summary.policies.items():
    p95_ms = "$>$SLO" if policy.latency_p95_s is None else f"{policy.latency_p95_s * 1e3:.0f}"
    values = (
        policy.cost_mean,
        *policy.cost_ci95,
        p95_ms,
        policy.miss_fraction * 100,
        (policy.accuracy or 0) * 100,
    )
    lines.append("{} & {:.3f} & {:.3f} to {:.3f} & {} & {:.1f} & {:.1f} \\\\".format(name, *values))
table = "\n".join([*lines, r"\end{tabular}", ""])
(arguments.run / "table.tex").write_text(table, encoding="utf-8")
print(table)
