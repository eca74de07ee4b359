"""`drlctl release`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drlctl.commands.options import JsonOption, SiteOption
from drlctl.commands.rollout_text import WaitOption, follow_order, print_releases
from drlctl.console.completion import complete_bundle, complete_model
from drlctl.console.output import note


def command(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            help="Names of built models, or their folders. Each replaces the site's model of that name, or is added.",
            metavar="[MODEL]...",
            autocompletion=complete_model,
        ),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(
            help="Trained policy [default: the present one; for a new version of its model, the generalist].",
            autocompletion=complete_bundle,
        ),
    ] = None,
    remove: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="A model that the site no longer serves; may be repeated [default: none].")
    ] = None,
    trial: Annotated[bool, typer.Option("--trial/--no-trial", help="Try it on a quarter of the requests first.")] = True,
    wait: WaitOption = True,
    site: SiteOption = None,
    as_json: JsonOption = False,
) -> None:
    """Roll out new models or a new policy to a site.

    Run it on the controller's host.  The nodes fetch the release while they serve.  When they all hold it, a quarter of the requests
    tries it.  It is withdrawn if failures or cost rise, and then the exit code is 1.  Ctrl-C ends only the waiting.

    Without MODEL, --bundle and --remove, it lists the releases.  `drlctl rollback` goes back.
    """
    from drlctl.agents.learned.bundle import load_bundle
    from drlctl.runtime.artifacts.manifest import MANIFEST_NAME
    from drlctl.runtime.models.build import ensure_trained_model
    from drlctl.serving.site.folder import site_dir
    from drlctl.serving.site.releases import publish, site_key
    from drlctl.workflows.releasing import choose_policies

    if remove and trial and (models or bundle):
        raise typer.BadParameter("a removal has no trial; release the rest first, or give --no-trial", param_hint="--remove")
    site = site or site_dir()
    site_key(site)
    if not (models or bundle or remove):
        print_releases(site, as_json)
        return
    folders = [Path(name) if (Path(name) / MANIFEST_NAME).is_file() else ensure_trained_model(name) for name in models or ()]
    policies = choose_policies(site, folders, load_bundle(bundle) if bundle is not None else None)
    if bundle is None and any(not policy.chooser for policy in policies):
        note("the generalist decides for this version; `drlctl train` makes a policy of its own")
    release, order = publish(site, folders, policies, "trial" if trial else "direct", remove or ())
    note(f"release {release.number}: {release.label}")
    follow_order(site, order, wait, as_json)
