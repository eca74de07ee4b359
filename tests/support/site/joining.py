"""A site's registry without sockets, which machines can join."""

from __future__ import annotations

from pathlib import Path

from drlctl.operate.founding import issue_token, prepare_site
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import Holder, read_allowed
from drlctl.runtime.messages import JoinQuery, Membership, MembershipQuery, Place, Refused, Tier
from drlctl.runtime.messages.site import MemberKind
from drlctl.site.registry import Registry
from drlctl.site.tokens import Token, decode_token, to_sign

TOKEN = Token("device", bytes(range(32)), ("10.0.0.1", "fd00::1"), 7003, bytes(32))


class Site:
    """A site's folder with a registry, and the keys of the machines that have joined."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        prepare_site(folder, hosts=["hub"])
        self.registry = Registry(folder)
        self.keys: dict[str, OwnKey] = {}

    def token(self, tier: MemberKind = "device", valid_s: float = 60.0, uses: int = 1) -> Token:
        return decode_token(issue_token(self.folder, tier, valid_s, uses)[0])

    def join(
        self, token: Token, name: str, key: OwnKey | None = None, claimed: str = ""
    ) -> Membership | Refused:
        key = key or OwnKey(generate_seed())
        query = JoinQuery(
            request_id=7,
            name=name,
            key=claimed or key.public,
            proof=key.sign(to_sign(token.key.public)),
        )
        reply = self.registry.answer(
            Holder(name="token", key=token.key.public, roles=("invited",)), query, b"", ""
        )
        if isinstance(reply, Membership):
            self.keys[reply.name] = key
        return reply

    def start(
        self,
        name: str,
        tier: Tier,
        source: str = "",
        place: Place | None = None,
        *,
        is_exact: bool = False,
    ) -> Membership:
        """Join if needed, and ask as a running node does."""
        if name not in self.keys:
            self.join(self.token(tier), name)
        query = MembershipQuery(request_id=1, place=place, is_exact=is_exact, number=0)
        reply = self.registry.answer(
            Holder(name=name, key=self.keys[name].public, roles=("peer",)),
            query,
            name.encode(),
            source,
        )
        assert isinstance(reply, Membership)
        return reply

    def roles(self) -> dict[str, tuple[str, ...]]:
        return {holder.name: holder.roles for holder in read_allowed(self.folder / "keys")}


def refusal_message(reply: Membership | Refused) -> str:
    """The message of a reply that must be a refusal."""
    assert isinstance(reply, Refused), reply
    return reply.message
