"""Evaluates the alerts with `promtool test rules`, as they are in deploy/prometheus and as the chart renders them.

Each case changes some series of a healthy cluster of three members, and lists all alerts that must then fire. The
programs are in PROMTOOL and HELM.
"""

import os
import subprocess
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from helm_chart import ROOT, render
from transcript import TIMEOUT_SECONDS, same

Object = dict[str, Any]
# Samples in promtool's notation, one a minute, by the name and labels of their series. None removes a series.
Series = dict[str, str | None]

JOB = "store/sinew"
MEMBERS = ["sinew-0", "sinew-1", "sinew-2"]
# Stands for a number of samples that lasts until the end of the case.
END = "END"
TWO_DAYS = 2 * 24 * 60
# The minute in which a fault begins.
FAULT = 20


@dataclass
class Case:
    name: str
    changes: Series
    # Each alert, with the instance if it has one, as in "SinewMemberDown sinew-2".
    firing: list[str]
    minute: int = FAULT + 5
    # The summary of the first of those alerts, which then has no labels but its job.
    summary: str | None = None
    # What fires instead with the chart, which knows its job and its pods.
    firing_in_chart: list[str] | None = None
    values: list[str] = field(default_factory=list)


def name(metric: str, member: str = MEMBERS[0], job: str = JOB, **labels: str) -> str:
    pairs = ",".join(f'{key}="{value}"' for key, value in {"job": job, "instance": member, **labels}.items())
    return f"{metric}{{{pairs}}}"


def always(value: int) -> str:
    return f"{value}x{END}"


def becomes(before: int, after: int) -> str:
    return f"{before}x{FAULT - 1} {always(after)}"


def rises(step: int) -> str:
    return f"0+{step}x{END}"


def healthy(members: list[str], job: str = JOB) -> Series:
    series: Series = {}
    for member in members:
        for metric, value in {"up": 1, "etcd_server_has_leader": 1, "sinew_unreachable_members": 0}.items():
            series[name(metric, member, job)] = always(value)
        for peer in members:
            if peer != member:
                series[name("etcd_network_active_peers", member, job, Remote=peer)] = always(1)
    return series


def vanish(series: Series, *members: str) -> Series:
    """Prometheus marks the series of a target as stale when it loses that target."""
    return {
        each: samples.replace(f"x{END}", f"x{FAULT - 1} stale")
        for each, samples in series.items()
        if samples and any(f'instance="{member}"' in each for member in members)
    }


def stop(*members: str) -> Series:
    return vanish(healthy(MEMBERS), *members) | {name("up", member): becomes(1, 0) for member in members}


def cut_off(member: str, *peers: str) -> Series:
    """The series of the peers, which lose their connections to the member."""
    series: Series = {}
    for peer in peers:
        series[name("sinew_unreachable_members", peer)] = becomes(0, 1)
        series[name("etcd_network_active_peers", peer, Remote=member)] = becomes(1, 0)
    return series


def targets() -> list[Case]:
    """Members that stop, and targets that vanish, as those of pending pods do."""
    first, second, third = MEMBERS
    cluster = healthy(MEMBERS)
    nothing: Series = dict.fromkeys(cluster)
    all_pending = vanish(cluster, *MEMBERS)
    missed = cut_off(third, first, second)
    unscraped: Series = dict.fromkeys(vanish(cluster, third))
    isolated = missed | {name("sinew_unreachable_members", third): becomes(0, 2)}
    other = healthy(["other"], "other/sinew")
    damaged = name("sinew_data_damaged", "other", "other/sinew")
    down = "SinewClusterDown"
    return [
        Case("a healthy cluster", {}, []),
        Case("a stopped member", stop(third) | missed, [f"SinewMemberDown {third}"]),
        Case("a short restart", {name("up"): f"1x{FAULT} 0 0 {always(1)}"}, [], FAULT + 2),
        Case("all members stopped", stop(*MEMBERS), [down, *(f"SinewMemberDown {each}" for each in MEMBERS)]),
        Case("all pods pending", all_pending, [down], summary=f"no member of {JOB} responds"),
        Case("all pods pending beside another cluster", all_pending | other, [down]),
        Case("all pods pending for two days", all_pending, [down], TWO_DAYS),
        Case("a job that has been gone for two days", all_pending | other, [], TWO_DAYS, firing_in_chart=[down]),
        Case("pods that never started", nothing, [down]),
        Case(
            "one pod pending",
            vanish(cluster, third) | missed,
            ["SinewMemberDown"],
            summary=f"a member of {JOB} has no target in Prometheus",
        ),
        Case("one pod pending for two days", vanish(cluster, third) | missed, ["SinewMemberDown"], TWO_DAYS),
        Case("a pod that never joined", nothing | healthy([first, second]), [], firing_in_chart=["SinewMemberDown"]),
        Case("a running member that is not scraped", unscraped, [], firing_in_chart=["SinewMemberDown"]),
        Case("a scale-down", vanish(healthy([*MEMBERS, "sinew-3"]), "sinew-3"), []),
        Case("an isolated member", isolated, [f"SinewLinkBroken {each}" for each in MEMBERS]),
        Case("a broken link", cut_off(third, first), [f"SinewLinkBroken {first}"]),
        Case(
            "the failure of another cluster",
            other | {damaged: always(1)},
            ["SinewDataDamaged other"],
            firing_in_chart=[],
        ),
    ]


def copies() -> list[Case]:
    """A backup or a standby whose pod has never started has no series. Only the chart knows that it should."""
    cases = []
    for alert, metric, value, summary in (
        ("SinewBackupBehind", "sinew_backup_lag_seconds", "backup.enabled=true", f"the backup of {JOB}"),
        ("SinewStandbyBehind", "sinew_standby_lag_seconds", "standby.from=source:2379", f"the standby {JOB}"),
    ):
        summary += " has reported no progress"
        cases += [
            Case(f"{value}, pending", {}, [], summary=summary, firing_in_chart=[alert], values=[value]),
            Case(f"{value}, just installed", {}, [], minute=10, values=[value]),
            Case(f"{value}, running", {name(metric): always(1)}, [], values=[value]),
            Case(f"{value}, without members", vanish(healthy(MEMBERS), *MEMBERS), ["SinewClusterDown"], values=[value]),
        ]
    return cases


def thresholds() -> list[Case]:
    """One case for each of the other alerts."""
    fsync = "etcd_disk_wal_fsync_duration_seconds_bucket"
    quota = {"limit": "a", "mode": "enforce", "resource": "keys"}
    of_member: dict[str, Series] = {
        "SinewNoLeader": {name("etcd_server_has_leader"): always(0)},
        "SinewQuotaNearlyUsed": {
            name("etcd_mvcc_db_total_size_in_bytes"): always(81),
            name("etcd_server_quota_backend_bytes"): always(100),
        },
        "SinewDiskNearlyFull": {name("sinew_disk_free_bytes"): always(9), name("sinew_disk_size_bytes"): always(100)},
        "SinewDiskSlow": {name(fsync, le="1"): rises(60), name(fsync, le="+Inf"): rises(60)},
        "SinewRequestsSlow": {name("sinew_slow_requests_total"): rises(60)},
        "SinewWritesRefused": {name("sinew_writes_refused_total", reason="no_space"): rises(60)},
        "SinewLeaderUnstable": {name("etcd_server_leader_changes_seen_total"): rises(1)},
        "SinewClientsRefused": {name("sinew_client_connections_refused_total"): rises(1)},
        "SinewDataDamaged": {name("sinew_data_damaged"): always(1)},
        "SinewDutyFailing": {name("sinew_duty_failing", duty="scrub"): always(1)},
        "SinewCorruptionCheckIncomplete": {
            name("sinew_member_comparisons_incomplete_total"): rises(1),
            name("sinew_member_comparisons_total"): always(0),
        },
        "SinewCertificateExpiring": {name("sinew_certificate_expiry_timestamp_seconds"): always(86400)},
        "SinewLongTransactionWaits": {name("sinew_txn_long_wait_seconds"): always(2)},
    }
    of_cluster: dict[str, Series] = {
        "SinewPartitionUnavailable": {name("sinew_partitions_unavailable"): always(1)},
        "SinewPartitionUnderReplicated": {name("sinew_partitions_under_replicated"): always(1)},
        "SinewMovesStalled": {name("sinew_partitions_moving"): always(1)},
        "SinewGrowthStopped": {name("sinew_growth_stopped"): always(1)},
        "SinewPartitionNumbersRunningOut": {name("sinew_partition_numbers_used"): rises(100)},
        "SinewAlarm": {name("sinew_alarm", kind="NOSPACE"): always(1)},
        "SinewPrefixQuotaNearlyUsed": {
            name("sinew_limit_used", **quota): always(80),
            name("sinew_limit_max", **quota): always(100),
        },
        "SinewLimitRefusesRequests": {name("sinew_limit_refused_total", limit="a", mode="enforce"): rises(60)},
        "SinewBackupBehind": {name("sinew_backup_lag_seconds", archive="/backups"): always(181)},
        "SinewBackupFailing": {name("sinew_backup_failing", archive="/backups"): always(1)},
        "SinewStandbyBehind": {name("sinew_standby_lag_seconds"): always(61)},
        "SinewStandbyFailing": {name("sinew_standby_failing"): always(1)},
        "SinewQueueTasksFailing": {name("sinew_queue_retrying_tasks", queue="mail"): always(50)},
        "SinewQueueWithoutWorkers": {
            name("sinew_queue_workers", queue="mail"): always(0),
            name("sinew_queue_oldest_age_seconds", queue="mail"): rises(60),
        },
        "SinewFenced": {name("sinew_fenced"): always(1)},
    }
    # The longest `for` of a rule is two hours.
    minute = 150
    cases = [Case(alert, changes, [f"{alert} {MEMBERS[0]}"], minute) for alert, changes in of_member.items()]
    return cases + [Case(alert, changes, [alert], minute) for alert, changes in of_cluster.items()]


def to_test(case: Case, firing: list[str], rules: dict[str, Object]) -> Object:
    """The case in promtool's format."""
    samples = []
    for each in firing:
        alert, _, instance = each.partition(" ")
        labels = f'alertname="{alert}"' + (f',instance="{instance}"' if instance else "")
        samples.append({"labels": f"{{{labels}}}", "value": 1})
    # promtool's report has only the query.
    query = f'count by (alertname, instance) (ALERTS{{alertstate="firing"}}) # {case.name}'
    series = healthy(MEMBERS) | case.changes
    length = str(case.minute)
    test = {
        "name": case.name,
        "interval": "1m",
        "input_series": [{"series": key, "values": text.replace(END, length)} for key, text in series.items() if text],
        "promql_expr_test": [{"expr": query, "eval_time": f"{case.minute}m", "exp_samples": samples}],
    }
    if case.summary and firing:
        rule = rules[firing[0]]
        expected = {
            "exp_labels": {"job": JOB, **rule["labels"]},
            "exp_annotations": {**rule["annotations"], "summary": case.summary},
        }
        test["alert_rule_test"] = [{"alertname": firing[0], "eval_time": f"{case.minute}m", "exp_alerts": [expected]}]
    return test


def rules_of(document: Object) -> dict[str, Object]:
    return {rule["alert"]: rule for group in document["groups"] for rule in group["rules"]}


def evaluate(title: str, document: Object, expectations: list[tuple[Case, list[str]]]) -> list[str]:
    """Returns promtool's report, if a case fails."""
    by_interval: dict[str, list[Object]] = {}
    for case, firing in expectations:
        # Each evaluation of the rules takes some milliseconds.
        interval = "1m" if case.minute < 60 else "30m"
        by_interval.setdefault(interval, []).append(to_test(case, firing, rules_of(document)))
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "rules.yaml").write_text(yaml.safe_dump(document))
        command = [os.environ["PROMTOOL"], "test", "rules"]
        for interval, tests in by_interval.items():
            file = Path(directory, f"{interval}.yaml")
            settings = {"rule_files": ["rules.yaml"], "evaluation_interval": interval}
            file.write_text(yaml.safe_dump({**settings, "tests": tests}))
            command.append(str(file))
        result = subprocess.run(command, capture_output=True, text=True, timeout=5 * TIMEOUT_SECONDS)
    return [f"{title}:\n{result.stdout}{result.stderr}"] if result.returncode else []


def main() -> None:
    cases = [*targets(), *copies(), *thresholds()]
    source = yaml.safe_load((ROOT / "deploy/prometheus/sinew.rules.yaml").read_text())
    tested = {each.partition(" ")[0] for case in cases for each in case.firing}
    same("the alerts without a case", set(), rules_of(source).keys() - tested)
    planted = evaluate("a wrong case", source, [(cases[0], ["SinewNoLeader"])])
    same("promtool rejects a wrong case", True, any("SinewNoLeader" in report for report in planted))

    failures = evaluate("deploy/prometheus", source, [(case, case.firing) for case in cases])
    by_values: dict[tuple[str, ...], list[tuple[Case, list[str]]]] = {}
    for case in cases:
        firing = case.firing if case.firing_in_chart is None else case.firing_in_chart
        by_values.setdefault(tuple(case.values), []).append((case, firing))
    for values, expectations in by_values.items():
        rendered = render("prometheusRule.enabled=true", *values)["PrometheusRule/sinew"]["spec"]
        failures += evaluate(f"the chart with {values}", rendered, expectations)
    if failures:
        raise SystemExit("\n".join(failures))
    print(f"alerts: {len(cases)} cases passed")


if __name__ == "__main__":
    main()
