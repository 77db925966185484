"""Tests rolling updates against a real Kubernetes control plane: rollout.py CHART

Starts etcd, kube-apiserver and kube-controller-manager from PATH. There is no kubelet, so the test
reports pod readiness and completes pod deletions through the API.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time

TIMEOUT_SECONDS = 180
PODS = ["us-east-1", "us-east-2", "us-east-3"]
CHECK = "us-east-check"
# Keeps a deleted pod in the Terminating state until the test completes the deletion.
FINALIZER = '{"metadata": {"finalizers": ["atoll.test/kubelet"]}}'


def run(*command, check=True):
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if check and result.returncode:
        sys.exit(f"{' '.join(command)}: {result.stderr}")
    return result


def kubectl(*arguments, check=True):
    return run("kubectl", "--namespace=store", *arguments, check=check)


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.2)
    return result


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def start_control_plane(directory, start):
    client, peer, api = (f"127.0.0.1:{free_port()}" for _ in range(3))
    key, tokens = f"{directory}/accounts.key", f"{directory}/tokens.csv"
    token = os.urandom(16).hex()
    run("openssl", "genrsa", "-out", key, "2048")
    with open(tokens, "w", encoding="utf-8") as file:
        file.write(f"{token},admin,admin,system:masters\n")
    config = os.environ["KUBECONFIG"] = f"{directory}/kubeconfig"
    run("kubectl", "config", "set-cluster", "test", f"--server=https://{api}",
        "--insecure-skip-tls-verify")
    run("kubectl", "config", "set-credentials", "admin", f"--token={token}")
    run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=admin")
    run("kubectl", "config", "use-context", "test")
    start("etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync",
          f"--listen-client-urls=http://{client}", f"--advertise-client-urls=http://{client}",
          f"--listen-peer-urls=http://{peer}")
    start("kube-apiserver", f"--etcd-servers=http://{client}", f"--cert-dir={directory}",
          "--bind-address=127.0.0.1", f"--secure-port={api.split(':')[1]}",
          "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none",
          "--authorization-mode=RBAC", f"--token-auth-file={tokens}",
          f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
          "--service-account-issuer=test", "--service-cluster-ip-range=10.0.0.0/24")
    wait_until("the API server is ready",
               lambda: kubectl("get", "--raw=/readyz", check=False).returncode == 0)
    start("kube-controller-manager", f"--kubeconfig={config}", "--leader-elect=false",
          "--secure-port=0", "--use-service-account-credentials",
          "--controllers=statefulset,serviceaccount,garbagecollector")


def pods():
    listed = json.loads(kubectl("get", "pods", "--output=json").stdout)
    return {pod["metadata"]["name"]: pod["metadata"] for pod in listed["items"]}


def stopping():
    return [name for name, pod in pods().items() if "deletionTimestamp" in pod]


def set_ready(name, is_ready):
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(is_ready)}]}
    kubectl("patch", "pod", name, "--type=merge", "--patch", FINALIZER)
    kubectl("patch", "pod", name, "--subresource=status", "--patch", json.dumps({"status": status}))


def replace(name):
    """Expects that exactly this pod is stopped, and waits for its replacement."""
    stopped = wait_until(f"{name} is stopped", stopping)
    if stopped != [name]:
        sys.exit(f"expected {name} to be stopped, but found {stopped}")
    old = pods()[name]["uid"]
    kubectl("patch", "pod", name, "--type=merge", "--patch", '{"metadata": {"finalizers": null}}')
    wait_until(f"{name} is recreated", lambda: pods().get(name, {"uid": old})["uid"] != old)


def expect_update_waits(name, already_stopping=()):
    """Expects that the controller tries to stop the pod and is denied."""

    def is_denied():
        if name in stopping():
            sys.exit(f"{name} was stopped while another pod of its region was down")
        events = kubectl("get", "events", "--field-selector=reason=FailedDelete").stdout
        return f"delete Pod {name}" in events.replace("Delete", "delete")

    wait_until(f"the deletion of {name} is denied", is_denied)
    assert stopping() == list(already_stopping), stopping()


def install(chart):
    run("helm", "install", "atoll", chart, "--namespace=store", "--create-namespace",
        "--set=regions[0].id=us-east,regions[0].nodes=3")
    wait_until("all pods are created before any is ready", lambda: list(pods()) == PODS)
    # The API server loads admission policies asynchronously. Without a policy there is no wait.
    if kubectl("get", "validatingadmissionpolicies", "--output=name").stdout:
        set_ready(PODS[2], True)
        controller = "--as=system:serviceaccount:kube-system:statefulset-controller"
        probe = ("delete", "pod", PODS[2], "--dry-run=server", controller)
        wait_until("the policy is active",
                   lambda: "not ready" in kubectl(*probe, check=False).stderr)
    for name in PODS:
        set_ready(name, True)


def upgrade(chart, values, checked_nodes, phase):
    """Runs an upgrade whose node check ends in `phase`, and returns whether Helm succeeded."""
    ready = ("get", "statefulset", "us-east", "--output=jsonpath={.status.readyReplicas}")
    wait_until("the region has ready pods", lambda: kubectl(*ready).stdout)
    command = ("helm", "upgrade", "atoll", chart, "--namespace=store", "--reuse-values",
               f"--set={values}")
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as helm:
        wait_until("the node check starts", lambda: CHECK in pods())
        arguments = kubectl("get", "pod", CHECK, "--output=jsonpath={.spec.containers[0].args[*]}")
        kubectl("patch", "pod", CHECK, "--subresource=status", "--patch",
                json.dumps({"status": {"phase": phase}}))
    assert f"node check stop {' '.join(checked_nodes)} --wait" in arguments.stdout, arguments.stdout
    kubectl("delete", "pod", CHECK, "--ignore-not-found")
    return helm.returncode == 0


def test_failed_node_check_prevents_a_scale_down(chart):
    assert not upgrade(chart, "regions[0].id=us-east,regions[0].nodes=1", PODS[1:], "Failed")
    replicas = kubectl("get", "statefulset", "us-east", "--output=jsonpath={.spec.replicas}")
    assert replicas.stdout == "3" and not stopping()


def test_update_waits_for_a_pod_that_is_down(chart):
    set_ready(PODS[0], False)
    assert upgrade(chart, "image.tag=next", PODS[2:], "Succeeded")
    expect_update_waits(PODS[2])
    set_ready(PODS[0], True)
    replace(PODS[2])


def test_update_pauses_when_a_pod_is_evicted_halfway(_):
    kubectl("delete", "pod", PODS[0], "--wait=false")
    set_ready(PODS[2], True)
    expect_update_waits(PODS[1], already_stopping=[PODS[0]])
    replace(PODS[0])
    revisions = [pods()[name]["labels"]["controller-revision-hash"] for name in PODS]
    assert revisions[0] == revisions[2], "a recreated pod must get the new revision"
    set_ready(PODS[0], True)
    replace(PODS[1])
    set_ready(PODS[1], True)


def test_a_pod_that_is_down_can_be_updated(_):
    set_ready(PODS[0], False)
    set_ready(PODS[2], False)
    kubectl("rollout", "restart", "statefulset", "us-east")
    replace(PODS[2])


def test_policy_works_after_reinstalling(chart):
    run("helm", "uninstall", "atoll", "--namespace=store")
    for name in PODS:
        kubectl("patch", "pod", name, "--type=merge", "--patch",
                '{"metadata": {"finalizers": null}}', check=False)
    wait_until("the pods are gone", lambda: not pods())
    kubectl("delete", "events", "--all")
    install(chart)
    test_update_waits_for_a_pod_that_is_down(chart)


def test_upgrade_from_1_0_0_does_not_disconnect_clients(chart):
    release = ("old", chart, "--namespace=old", "--set=regions[0].id=us-east,regions[0].nodes=1")
    previous = "--set=https.secret=,networkPolicy.enabled=false"
    run("helm", "install", *release, previous, "--create-namespace")
    run("kubectl", "--namespace=old", "annotate", "statefulset", "us-east", "atoll/endpoint-")
    error = run("helm", "upgrade", *release, "--reset-values", check=False).stderr
    assert "https.secret" in error and "networkPolicy.enabled" in error, error
    run("helm", "upgrade", *release, previous)
    run("helm", "upgrade", *release, "--reset-values")


def main(chart):
    processes = []
    with tempfile.TemporaryDirectory() as directory:

        def start(*command):
            with open(f"{directory}/{command[0]}.log", "wb") as log:
                processes.append(subprocess.Popen(command, stdout=log, stderr=log))

        try:
            start_control_plane(directory, start)
            install(chart)
            # Each test continues from the state that the previous test left.
            for test in (test_failed_node_check_prevents_a_scale_down,
                         test_update_waits_for_a_pod_that_is_down,
                         test_update_pauses_when_a_pod_is_evicted_halfway,
                         test_a_pod_that_is_down_can_be_updated,
                         test_policy_works_after_reinstalling,
                         test_upgrade_from_1_0_0_does_not_disconnect_clients):
                test(chart)
                print(f"{test.__name__}: passed", flush=True)
        except BaseException:
            for process in processes:
                print(run("tail", "-n", "5", f"{directory}/{process.args[0]}.log").stdout)
            raise
        finally:
            for process in processes:
                process.kill()
                process.wait()


if __name__ == "__main__":
    main(sys.argv[1])
