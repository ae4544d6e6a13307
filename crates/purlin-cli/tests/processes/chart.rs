//! Deploys the Helm chart to a real API server with its real controllers. Only the kubelet is
//! replaced, because no container engine is needed to run the binary as a pod.

mod kubelet;

use std::{
    fs,
    process::{Command, Output},
};

use purlin_testkit::{KubeApi, TestServer, in_own_network, own_address};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use self::kubelet::Kubelet;
use crate::{
    service_manager::has_pid_namespaces,
    support::{Sandbox, TIMEOUT, code_and_output, wait_until},
};

const REQUIRED: &str = "PURLIN_KUBERNETES_REQUIRED";
const NAMESPACE: &str = "shop";
const PODS: [&str; 3] = ["purlin-0", "purlin-1", "purlin-2"];

/// The control plane: an API server, and the controllers that the chart relies on.
struct ControlPlane {
    _controllers: TestServer,
    api: KubeApi,
    runtime: Runtime,
}

impl ControlPlane {
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let api = runtime.block_on(KubeApi::start());
        let address = own_address();
        let command_line = format!(
            "kube-controller-manager --kubeconfig={} --bind-address={} --secure-port={} \
             --leader-elect=false --controllers=statefulset,endpointslice,disruption",
            api.kubeconfig().display(),
            address.ip(),
            address.port()
        );
        let controllers = TestServer::start(tempfile::tempdir().unwrap(), address, command_line);
        Self { _controllers: runtime.block_on(controllers), api, runtime }
    }

    /// Runs `kubectl` with the space-separated `line` in the chart's namespace.
    fn kubectl(&self, line: &str) -> String {
        let words: Vec<_> = ["--namespace", NAMESPACE].into_iter().chain(line.split(' ')).collect();
        self.runtime.block_on(self.api.kubectl(&words))
    }

    #[track_caller]
    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        let (status, body) = self.runtime.block_on(self.api.request(method, path, body));
        assert!((200..300).contains(&status), "{method} {path}: {status} {body}");
        body
    }

    fn apply(&self, path: &str, object: &Value) {
        self.runtime.block_on(self.api.apply(path, object));
    }

    /// Creates a namespace that admits only pods of the strictest Pod Security Standard.
    fn create_namespace(&self) {
        let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
        let namespace = json!({ "metadata": { "name": NAMESPACE, "labels": labels } });
        self.request("POST", "/api/v1/namespaces", Some(&namespace));
    }

    /// Creates the Secret as docs/operations/kubernetes.md does.
    fn create_credentials(&self, sandbox: &Sandbox) {
        sandbox.expect_exit(0, "cert new-ca --out credentials");
        sandbox.expect_exit(0, "cert gossip-key --out credentials/gossip.key");
        fs::write(sandbox.path("credentials/token"), "0123456789abcdef0123456789abcdef").unwrap();
        let dir = sandbox.path("credentials");
        self.kubectl(&format!(
            "create secret generic purlin-credentials --from-file={}",
            dir.display()
        ));
    }

    fn apply_chart(&self, sandbox: &Sandbox, values: &str, flags: &str) {
        let (code, manifests, error) = code_and_output(&render(sandbox, values));
        assert_eq!(code, Some(0), "{error}");
        let file = sandbox.path("manifests.yaml");
        fs::write(&file, manifests).unwrap();
        let apply = "apply --server-side --validate=strict --warnings-as-errors";
        self.kubectl(&format!("{apply} --filename={}{flags}", file.display()));
    }
}

/// Renders the chart for the release `purlin`, with the comma-separated `values`.
fn render(sandbox: &Sandbox, values: &str) -> Output {
    helm_template(sandbox, values).output().unwrap()
}

fn helm_template(sandbox: &Sandbox, values: &str) -> Command {
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/purlin");
    let mut helm = Command::new("helm");
    helm.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    helm.env("HOME", sandbox.path("home"));
    helm.args(["template", "purlin", chart, "--namespace", NAMESPACE]);
    helm.args(["--set", "image.repository=purlin", "--set", values]);
    helm
}

#[test]
fn the_chart_refuses_values_that_cannot_work() {
    if !TestServer::is_available("helm", REQUIRED) {
        return;
    }
    for (values, cause) in [
        ("replicas=2", "voters (3) exceeds replicas (2)"),
        ("image.repository=", "set image.repository"),
        ("replica=5", "replica"),
    ] {
        let (code, _, error) = code_and_output(&render(&Sandbox::new(), values));
        assert!(code == Some(1) && error.contains(cause), "{values}: {error}");
    }
}

#[test]
fn the_hook_asks_whether_its_node_is_safe_to_stop_and_then_drains() {
    if !TestServer::is_available("helm", REQUIRED) {
        return;
    }
    let (plain, forced) = ("drain --no-wait --output json", "drain --force --no-wait");
    let check = "safe-to-stop purlin-0 --wait 300s --hold 100s";
    for (values, code, expected) in [
        ("majorityWaitSeconds=300", "needs_majority", &[check, plain, plain][..]),
        ("majorityWaitSeconds=0", "needs_majority", &[plain, forced]),
        ("voters=1", "needs_majority", &[plain, forced]),
        ("majorityWaitSeconds=300", "last_runner", &[check, plain, forced]),
    ] {
        let sandbox = Sandbox::new();
        let values = format!("drainDelaySeconds=0,{values}");
        let (_, manifests, _) = code_and_output(&render(&sandbox, &values));
        let hook = &manifests[manifests.find("sleep 0\n").unwrap()..];
        let hook = &hook[..hook.find("volumeMounts:").unwrap()];
        // This `purlin` records its arguments, and refuses the first drain.
        let purlin = format!(
            "#!/bin/sh\necho \"$*\" >> calls\n[ $1 != drain -o -e refused ] && exit\n: > refused\necho {code}\nexit 1\n"
        );
        let script =
            "printf %s \"$0\" > purlin; chmod +x purlin; PATH=$PWD:$PATH; exec sh -c \"$1\"";
        let mut shell = Command::new("sh");
        shell
            .args(["-c", script, &purlin, hook])
            .env("PURLIN_NODE__NAME", "purlin-0")
            .current_dir(sandbox.path(""));
        assert!(shell.status().unwrap().success(), "{values}");
        let calls = fs::read_to_string(sandbox.path("calls")).unwrap();
        assert_eq!(calls.lines().collect::<Vec<_>>(), expected, "{values}, {code}");
    }
}

#[test]
fn an_upgrade_is_refused_while_only_some_pods_are_ready() {
    let programs = ["curl", "helm", "kubectl", "kube-controller-manager"];
    if !(programs.iter().all(|program| TestServer::is_available(program, REQUIRED))
        && KubeApi::is_available())
    {
        return;
    }
    in_own_network("chart::an_upgrade_is_refused_while_only_some_pods_are_ready", || {
        let (sandbox, plane) = (Sandbox::new(), ControlPlane::start());
        plane.create_namespace();
        plane.apply_chart(&sandbox, "replicas=3", "");
        let wait_for = |field: &str, count: usize| {
            let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/purlin");
            let is_reached = || plane.request("GET", &path, None)["status"][field] == count;
            wait_until(field, TIMEOUT, || is_reached().then_some(()));
        };
        let upgrade = |values| {
            let mut helm = helm_template(&sandbox, values);
            helm.args(["--dry-run=server", "--take-ownership", "--kubeconfig"])
                .arg(plane.api.kubeconfig());
            let (code, _, error) = code_and_output(&helm.output().unwrap());
            assert!(code == Some(0) || error.contains("pods are ready"), "{error}");
            code == Some(0)
        };
        wait_for("replicas", 3);
        assert!(upgrade("replicas=3"), "a cluster without a ready pod can be repaired");
        for (ready, pod) in (1..).zip(PODS) {
            let conditions = json!([{ "type": "Ready", "status": "True" }]);
            let status = json!({ "phase": "Running", "conditions": conditions });
            let metadata = json!({ "name": pod });
            let object = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status });
            plane.apply(&format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}/status"), &object);
            wait_for("readyReplicas", ready);
            assert_eq!(upgrade("replicas=3"), ready == PODS.len());
            assert!(upgrade("upgradeWhileUnready=true"));
        }
    });
}

#[test]
fn no_pod_of_the_chart_is_marked_down_in_a_rolling_restart() {
    let programs = ["curl", "helm", "kubectl", "kube-controller-manager"];
    if !(programs.iter().all(|program| TestServer::is_available(program, REQUIRED))
        && KubeApi::is_available()
        && has_pid_namespaces())
    {
        return;
    }
    in_own_network("chart::no_pod_of_the_chart_is_marked_down_in_a_rolling_restart", || {
        let (sandbox, plane) = (Sandbox::new(), ControlPlane::start());
        plane.create_namespace();
        plane.create_credentials(&sandbox);
        let other_values = "certManagerIssuer.name=ca,ipv6=true,voters=0,image.pullSecrets={a},\
                            nodeSelector.disk=ssd,storage.className=fast";
        plane.apply_chart(&sandbox, other_values, " --dry-run=server");
        let quick = "drainDelaySeconds=1,minReadySeconds=0";
        plane.apply_chart(&sandbox, &format!("{quick},https=true"), "");

        let mut kubelet = Kubelet::new(&plane, sandbox.path("kubelet"));
        kubelet.run_until("the pods form a cluster", is_complete);
        kubelet.run_until("a key is written", |it| it.exec(PODS[0], "kv put k before").is_some());
        let budget = format!("/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets/purlin");
        kubelet.run_until("one pod may be evicted", |_| {
            plane.request("GET", &budget, None)["status"]["disruptionsAllowed"] == 1
        });

        // A changed value restarts the pods, so the test runs them with HTTPS and without.
        plane.apply_chart(&sandbox, quick, "");
        kubelet.run_until("every pod is replaced", |it| it.stopped() == 3 && is_complete(it));
        kubelet.run_until("the key is read", |it| {
            it.exec(PODS[2], "kv get k").is_some_and(|value| value.trim() == "before")
        });
        let events = kubelet.events();
        let has = |kind: &str, pod| events.iter().any(|it| it["kind"] == kind && it["node"] == pod);
        assert!(PODS.into_iter().all(|pod| has("left", pod) && !has("down", pod)), "{events:#?}");
    });
}

/// Whether all pods are ready, and each sees all of them alive in the zones of their machines.
fn is_complete(kubelet: &Kubelet<'_>) -> bool {
    let sees_all = |pod| {
        let printed = kubelet.exec(pod, "members --output json").unwrap_or_default();
        let report: Value = serde_json::from_str(&printed).unwrap_or_default();
        let members = report["members"].as_array().into_iter().flatten();
        let alive = members.filter(|member| member["state"] == "alive");
        alive.map(|member| &member["zone"]).eq(&PODS.map(|pod| json!(format!("zone-of-{pod}"))))
    };
    kubelet.ready() == PODS.len() && PODS.into_iter().all(sees_all)
}
