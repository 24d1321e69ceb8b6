"""Tests the values that each node computes by itself, and on which the nodes of a mixed cluster must agree."""

import numpy as np
from format_samples import ROWS, check_values
from state_driver import A, B, C, D, StateDriver, build_tombstone

from antientropy.core import hashing
from antientropy.core.fields import encode_field
from antientropy.sharding.core.ballots import find_promise_key
from gossiper.coordination.owners import Candidates
from peerkit.port_ranges import choose_ports


def check_hashes(name: str, computed: dict[str, str]) -> None:
    with check_values(name, computed):
        pass  # Nothing decodes a hash.


def test_checksums_of_the_endpoint_table() -> None:
    """With different checksums, every exchange between two releases would list all members."""
    computed = {}
    for mode in "monitors", "heartbeats":
        driver = StateDriver(failure_detection=mode)
        driver.apply(A, {"STATUS": "NORMAL", "city": "Zürich", "old": build_tombstone(9)})
        driver.add_member(B)
        driver.add_member(C)
        driver.mark_down(C)
        driver.apply(D, {"STATUS": "LEFT,1800259200000", "city": "Bern"})
        computed[f"{mode}.table"] = f"{driver.table.checksum:x}"
        computed[f"{mode}.membership"] = f"{driver.table.membership_checksum:x}"
        computed[f"{mode}.values"] = f"{driver.member(A).values_checksum:x}"
    check_hashes("table_checksums", computed)


def test_digests_of_rows() -> None:
    """The digest decides which of two rows with the same version wins."""
    columns = hashing.row_digests(
        [row.key for row in ROWS],
        np.array([row.version for row in ROWS], np.uint64),
        np.array([row.deleted for row in ROWS]),
        [row.value for row in ROWS],
    )
    computed = {f"epoch.{epoch}": hashing.digest_bytes(hashing.epoch_digests(columns, epoch)).hex() for epoch in (0, 3)}
    check_hashes("row_digests", {"stored": hashing.digest_bytes(columns).hex(), **computed})


def test_owners_of_keys_and_monitors_of_members() -> None:
    driver = StateDriver()
    members = [
        driver.add_member(f"127.0.1.{host}:7000", DC=f"dc{host % 2}", RACK=f"r{host % 3}") for host in range(1, 9)
    ]
    candidates = Candidates(member.build_view() for member in members)
    keys = ["Zürich", *(f"user:{number}" for number in range(8))]
    check_hashes("owners", {key: ",".join(candidates.find_owners(key, 4)) for key in keys})
    overlay = driver.state.overlay
    check_hashes("monitors", {member.endpoint: ",".join(overlay.find_monitors(member)) for member in members})


def test_default_ports() -> None:
    """Members without addresses, and ``nodetool --cluster``, find each other on these ports."""
    check_hashes("default_ports", {f"shop.{user_id}": str(choose_ports("shop", user_id)) for user_id in (0, 1000)})


def test_keys_of_promises() -> None:
    """A member that looked for a promise under another key would lose updates."""
    keys = {"str": "Zürich", "int": 7, "bytes": b"\x00"}
    check_hashes("promise_keys", {name: find_promise_key(encode_field(key)).hex() for name, key in keys.items()})
