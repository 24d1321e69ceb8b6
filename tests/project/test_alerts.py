"""Evaluates every alert rule with ``promtool``, on series that must fire it and on series that must not."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from pages import find_code_blocks
from skips import find_program

pytestmark = pytest.mark.slow

RULES_PATH = Path(__file__).resolve().parents[2] / "docs" / "monitoring" / "alerts.yml"
#: One sample a minute for two hours, which is longer than any rule waits.
ZERO, ONE, RISING, ENDING = "0x120", "1x120", "0+1x120", "1x10 stale"
ALIVE, DOWN = 'gossiper_members{liveness="alive"}', 'gossiper_members{liveness="down"}'
HEALTHY_SERIES = {ALIVE: "3x120", "kvstore_request_seconds_count": "0+100x120"}
#: The alert, and the values of one series on a healthy node and on a node for which the alert must fire.
CASES = [
    ("MemberDown", DOWN, ZERO, ONE),
    ("NoMemberReports", ALIVE, ONE, ENDING),
    ("KvstoreNodeIsDown", "kvstore_node_down", ZERO, ONE),
    ("NoKvstoreNodeReports", "kvstore_partitions_owned", ONE, ENDING),
    ("NodeIsCutOff", DOWN, "2x120", "4x120"),
    ("NodeIsStalling", "gossiper_local_pauses_total", "9x120", RISING),
    ("NodeIsOverloaded", "gossiper_local_health_score", "2x120", "3x120"),
    ("GenerationNotWritten", "gossiper_generations_not_persisted_total", ONE, RISING),
    ("InternalError", "gossiper_internal_errors_total", ONE, RISING),
    ("GossiperJobOverdue", 'gossiper_job_overdue_seconds{role="report"}', "70x120", "0+60x120"),
    ("HandoffIsBlocked", "kvstore_handoff_blocked", ZERO, ONE),
    ("PartitionsAreLost", "kvstore_partitions_lost", ZERO, ONE),
    ("QuorumIsLost", "kvstore_partitions_unavailable", ZERO, ONE),
    ("PartitionsLackACopy", "kvstore_partitions_underreplicated", ZERO, ONE),
    ("RequestsFail", "kvstore_request_errors_total", "0+4x120", "0+6x120"),
    ("ReplicasStayApart", "antientropy_missed_pushes_total", ONE, RISING),
    ("StoreCannotBeFilled", "antientropy_replicator_copy_failing", "0x102 1x13 0x4", "0x104 1x15"),
    # A pod that waits five minutes for each restart.
    ("StoreCannotBeFilled", "antientropy_replicator_copy_failing", "0x100 1 0x17 1", "0 1 stale _x3 " * 21),
    ("StrayRowsStay", "antientropy_stray_rows", "0x30 5x60 0x29", ONE),
    ("RepairIsLate", "antientropy_ranges_stalled", ZERO, ONE),
    ("RepairsArePaused", "antientropy_repairs_paused", "0x70 1x49", ONE),
    ("DiskWritesFail", "kvstore_commit_failures_total", ONE, RISING),
]


def test_every_alert_rule_has_a_case() -> None:
    rules = [rule for group in yaml.safe_load(RULES_PATH.read_text())["groups"] for rule in group["rules"]]
    assert {rule["alert"] for rule in rules} == {alert for alert, *_ in CASES}


def run_promtool(*arguments: str | Path) -> None:
    command = [find_program("promtool"), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def run_tests_by_alert(rules: dict[str, Any], tests: list[dict[str, Any]], directory: Path) -> None:
    """Run each test with only the rules of the alert that is its name. promtool would evaluate all for every test."""
    alerts = sorted({test["name"] for test in tests})
    for alert in alerts:
        groups = [
            group | {"rules": [rule for rule in group["rules"] if rule["alert"] == alert]} for group in rules["groups"]
        ]
        (directory / f"{alert}.rules").write_text(json.dumps({"groups": groups}))
        selected = [test for test in tests if test["name"] == alert]
        (directory / alert).write_text(json.dumps({"rule_files": [f"{alert}.rules"], "tests": selected}))
    run_promtool("test", "rules", *(directory / alert for alert in alerts))


def test_alerts_fire_for_unhealthy_nodes_only(tmp_path: Path) -> None:
    tests = [
        {
            "name": alert,
            "interval": "1m",
            "input_series": [
                {"series": key, "values": text} for key, text in (HEALTHY_SERIES | {name: values}).items()
            ],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{alertname="{alert}", alertstate="firing"}})',
                    "eval_time": "2h",
                    "exp_samples": expected_samples,
                }
            ],
        }
        for alert, name, healthy, unhealthy in CASES
        for values, expected_samples in ((healthy, []), (unhealthy, [{"labels": "{}", "value": 1}]))
    ]
    run_promtool("check", "rules", RULES_PATH)
    run_tests_by_alert(yaml.safe_load(RULES_PATH.read_text()), tests, tmp_path)


def test_healthy_cluster_neither_hides_nor_shares_the_alerts_of_another(tmp_path: Path) -> None:
    scraping, (replacement,) = map(yaml.safe_load, find_code_blocks("metrics.md", "yaml"))
    first, second = (entry["labels"]["cluster"] for entry in scraping["scrape_configs"][0]["static_configs"])
    rules = yaml.safe_load(RULES_PATH.read_text())
    for group in rules["groups"]:
        group["rules"] = [
            rule | replacement if rule["alert"] == replacement["alert"] else rule for rule in group["rules"]
        ]

    def label_series(cluster: str, changes: dict[str, str]) -> list[dict[str, str]]:
        series = []
        for key, values in (HEALTHY_SERIES | changes).items():
            name, _, labels = key.rstrip("}").partition("{")
            series.append({"series": f'{name}{{cluster="{cluster}",{labels}}}', "values": values})
        return series

    tests = [
        {
            "name": alert,
            "interval": "1m",
            "input_series": label_series(first, {name: healthy}) + label_series(second, {name: unhealthy}),
            "promql_expr_test": [
                {
                    "expr": f'count by (cluster) (ALERTS{{alertname="{alert}", alertstate="firing"}})',
                    "eval_time": "2h",
                    "exp_samples": [{"labels": f'{{cluster="{second}"}}', "value": 1}],
                }
            ],
        }
        for alert, name, healthy, unhealthy in CASES
    ]
    run_tests_by_alert(rules, tests, tmp_path)


def test_each_node_that_is_down_is_named_if_the_scraper_has_its_own_label_endpoint(tmp_path: Path) -> None:
    rules = [rule for group in yaml.safe_load(RULES_PATH.read_text())["groups"] for rule in group["rules"]]
    [rule] = [rule for rule in rules if rule["alert"] == "KvstoreNodeIsDown"]
    nodes = {"a:1": {"endpoint": "a:1"}} | {at: {"endpoint": "web", "exported_endpoint": at} for at in ("b:1", "c:1")}
    series, alerts = [], []
    for at, labels in nodes.items():
        text = ",".join(f'{key}="{value}"' for key, value in labels.items())
        series.append({"series": f"kvstore_node_down{{{text}}}", "values": ONE})
        summary = f"The kvstore node {at} is stopped, drained or unreachable"
        alerts.append(
            {"exp_labels": labels | rule["labels"], "exp_annotations": rule["annotations"] | {"summary": summary}}
        )
    test = {
        "interval": "1m",
        "input_series": series,
        "alert_rule_test": [{"eval_time": "1h", "alertname": rule["alert"], "exp_alerts": alerts}],
    }
    (path := tmp_path / "tests.yml").write_text(yaml.safe_dump({"rule_files": [str(RULES_PATH)], "tests": [test]}))
    run_promtool("test", "rules", path)
