"""Secure aggregation: the server learns the sum of the clients' vectors and no single vector.

Off by default.

    client u                                server
    SecureClient(...)     ── KeyPair ───►   relays all
    share_keys(all keys)  ── sealed ────►   relays each to its recipient
    mask(vector, sealed)  ── y_u ───────►   sums
    unmask(U3)            ── Revealed ──►   remove_masks(...) = sum of x_u over U3

U1 are the clients that sent keys, U2 those that sent shares, and U3 those that sent a masked
vector. Modulo 2^32, that vector is:

    y_u = x_u + PRG(b_u) + sum over v > u in U2 of PRG(s_uv) - sum over v < u in U2 of PRG(s_uv)

Pair masks cancel if both clients are in U3. For each client in U2 but not in U3, `threshold`
survivors reveal their shares of its mask key. For each client in U3 they reveal those of its own
seed b_u, which protects a vector that was only late. They never reveal both.

This protects against an honest-but-curious server colluding with fewer than `threshold`
honest-but-curious clients. It does not protect against a server that sends clients different sets
of survivors or forged keys, because messages are not signed.
Source: Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS
2017, Figure 4 without the steps marked for active adversaries.
"""
