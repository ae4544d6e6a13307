//! Runs the pods of an API server as a scheduler and a kubelet would.
//!
//! A container gets the command, variables, volumes and user of its pod. It is PID 1 of its own
//! namespace, and it can write only to its volumes. The image is this machine's `/usr` plus the binary. All
//! pods share one network, so a wildcard address in a variable becomes the pod's address.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    net::IpAddr,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use purlin_testkit::pod_ip;
use serde_json::{Value, json};

use super::{ControlPlane, NAMESPACE};
use crate::{
    service_manager::children,
    support::{TIMEOUT, binary, code_and_output, wait_until},
};

/// The search path in a container.
const PATH: &str = "/image:/usr/sbin:/usr/bin:/sbin:/bin";

/// Defines `bind SOURCE PATH ro|rw`, and mounts the image in the current directory.
const MOUNT_IMAGE: &str = r#"
bind() { mkdir -p ".$2"; mount --bind -o "$3" "$1" ".$2"; }
for dir in /usr /bin /sbin /lib /lib64 /dev; do [ ! -e $dir ] || bind $dir $dir ro; done
mkdir proc image; mount -t proc proc proc
touch image/purlin; mount --bind "$0" image/purlin
"#;

pub(super) struct Kubelet<'a> {
    plane: &'a ControlPlane,
    pods: BTreeMap<String, Pod>,
    dir: PathBuf,
    started: u8,
    /// The cluster events that the stopped pods had seen.
    past_events: Vec<Value>,
}

/// A pod whose node runs. Dropping it kills the node.
struct Pod {
    object: Value,
    ip: IpAddr,
    env: Vec<(String, String)>,
    /// The parent of the container's PID 1.
    unshare: Child,
    is_ready: bool,
}

impl Drop for Pod {
    fn drop(&mut self) {
        drop(self.unshare.kill());
        drop(self.unshare.wait());
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn path_of(kind: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/{kind}/{name}")
}

impl<'a> Kubelet<'a> {
    pub(super) fn new(plane: &'a ControlPlane, dir: PathBuf) -> Self {
        fs::create_dir(&dir).unwrap();
        Self { plane, pods: BTreeMap::new(), dir, started: 0, past_events: Vec::new() }
    }

    /// Starts, probes and stops pods until `is_done`.
    pub(super) fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        while !is_done(self) {
            assert!(Instant::now() < deadline, "timed out waiting until {what}\n{}", self.logs());
            let pods = self.plane.request("GET", &path_of("pods", ""), None);
            items(&pods["items"]).for_each(|pod| self.synchronize(pod));
            thread::sleep(Duration::from_millis(100));
        }
    }

    pub(super) fn ready(&self) -> usize {
        self.pods.values().filter(|pod| pod.is_ready).count()
    }

    pub(super) fn stopped(&self) -> usize {
        usize::from(self.started) - self.pods.len()
    }

    /// Runs `purlin` in a pod, as `kubectl exec` would. Returns its output if it succeeds.
    pub(super) fn exec(&self, pod: &str, line: &str) -> Option<String> {
        let output = self.pods.get(pod)?.enter().arg("purlin").args(line.split(' ')).output();
        let (code, out, _) = code_and_output(&output.unwrap());
        (code == Some(0)).then_some(out)
    }

    /// Returns the cluster events that any pod has seen.
    pub(super) fn events(&self) -> Vec<Value> {
        let current = self.pods.keys().flat_map(|pod| self.events_of(pod));
        self.past_events.iter().cloned().chain(current).collect()
    }

    fn events_of(&self, pod: &str) -> Vec<Value> {
        let lines = self.exec(pod, "events --output json").unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn logs(&self) -> String {
        let log = |number| fs::read_to_string(self.dir.join(format!("{number}/log"))).unwrap();
        let logs: Vec<_> = (1..=self.started).map(log).collect();
        format!("{}\n{}", logs.join("---\n"), self.plane.kubectl("get events,pods,endpointslices"))
    }

    fn synchronize(&mut self, object: &Value) {
        let name = text(&object["metadata"]["name"]);
        let is_deleted = !object["metadata"]["deletionTimestamp"].is_null();
        match (self.pods.contains_key(name), is_deleted) {
            (false, false) => self.start(name, object),
            (true, false) => self.probe(name),
            (true, true) => self.stop(name),
            (false, true) => {}
        }
    }

    /// Binds the pod to a machine of its own, gives it a new address and starts its containers.
    fn start(&mut self, name: &str, object: &Value) {
        let labels = json!({ "topology.kubernetes.io/zone": format!("zone-of-{name}") });
        let metadata = json!({ "name": name, "labels": labels });
        let machine = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata });
        self.plane.apply(&format!("/api/v1/nodes/{name}"), &machine);
        let binding = json!({ "metadata": { "name": name }, "target": { "name": name } });
        self.plane.request("POST", &format!("{}/binding", path_of("pods", name)), Some(&binding));
        self.started += 1;
        let (ip, spec) = (pod_ip(self.started), &object["spec"]);
        self.report(name, ip, false);
        let dir = self.dir.join(self.started.to_string());
        fs::create_dir(&dir).unwrap();
        let volumes = items(&spec["volumes"]).map(|it| (text(&it["name"]), self.volume(spec, it)));
        let volumes = volumes.collect();
        for init in items(&spec["initContainers"]) {
            let env = self.environment(name, ip, init);
            let status = container(&dir, spec, init, &volumes).envs(env).status().unwrap();
            assert!(status.success(), "{}", self.logs());
        }
        let node = &spec["containers"][0];
        let env = self.environment(name, ip, node);
        let unshare = container(&dir, spec, node, &volumes).envs(env.clone()).spawn().unwrap();
        let pod = Pod { object: object.clone(), ip, env, unshare, is_ready: false };
        self.pods.insert(name.to_owned(), pod);
    }

    fn probe(&mut self, name: &str) {
        let pod = self.pods.get_mut(name).unwrap();
        if let Some(status) = pod.unshare.try_wait().unwrap() {
            panic!("{name} ended with {status}\n{}", self.logs());
        }
        let probes = ["startupProbe", "livenessProbe", "readinessProbe"];
        let (ip, is_ready) = (pod.ip, probes.into_iter().all(|probe| pod.passes(probe)));
        if std::mem::replace(&mut pod.is_ready, is_ready) != is_ready {
            self.report(name, ip, is_ready);
        }
    }

    fn report(&self, name: &str, ip: IpAddr, is_ready: bool) {
        let ready = json!({ "type": "Ready", "status": if is_ready { "True" } else { "False" } });
        let status = json!({
            "phase": "Running", "podIP": ip, "podIPs": [{ "ip": ip }], "conditions": [ready],
        });
        let metadata = json!({ "name": name });
        let pod =
            json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status });
        self.plane.apply(&format!("{}/status", path_of("pods", name)), &pod);
    }

    /// Runs the preStop hook, sends SIGTERM, and removes the pod when its node has exited.
    fn stop(&mut self, name: &str) {
        wait_until("the endpoint is terminating", TIMEOUT, || {
            self.is_terminating(name).then_some(())
        });
        let events = self.events_of(name);
        self.past_events.extend(events);
        let mut pod = self.pods.remove(name).unwrap();
        let hook = &pod.node()["lifecycle"]["preStop"]["exec"]["command"];
        let init = pod.init();
        let hook = pod.enter().args(items(hook).map(text)).output().unwrap();
        // On a busy machine the node may exit first, which kills the hook.
        assert!(matches!(hook.status.code(), None | Some(0 | 137)), "{hook:?}");
        kill(init, Signal::SIGTERM).ok();
        let status = wait_until("the node exits", TIMEOUT, || pod.unshare.try_wait().unwrap());
        assert!(status.success(), "{name} ended with {status}\n{}", self.logs());
        let path = format!("{}?gracePeriodSeconds=0", path_of("pods", name));
        self.plane.request("DELETE", &path, None);
    }

    fn is_terminating(&self, name: &str) -> bool {
        let path = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
        let slices = self.plane.request("GET", &path, None);
        let endpoints = items(&slices["items"]).flat_map(|slice| items(&slice["endpoints"]));
        let own: Vec<_> = endpoints.filter(|it| it["targetRef"]["name"] == name).collect();
        !own.is_empty() && own.iter().all(|it| it["conditions"]["terminating"] == true)
    }

    fn environment(&self, name: &str, ip: IpAddr, container: &Value) -> Vec<(String, String)> {
        let mut env: Vec<_> = self.plane.api.pod_env().map(|(k, v)| (k.to_owned(), v)).into();
        env.push(("PATH".to_owned(), PATH.to_owned()));
        for variable in items(&container["env"]) {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => name.to_owned(),
                Some("status.podIP") => ip.to_string(),
                Some(other) => panic!("the field {other} is not supported"),
                None => env.iter().fold(text(&variable["value"]).to_owned(), |value, (k, v)| {
                    value.replace(&format!("$({k})"), v)
                }),
            };
            let value = value.replace("0.0.0.0", &ip.to_string());
            env.push((text(&variable["name"]).to_owned(), value));
        }
        env
    }

    /// Creates and fills the directory of a volume. Root owns it, with the pod's `fsGroup`.
    fn volume(&self, spec: &Value, volume: &Value) -> PathBuf {
        let dir = match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(claim) => self.dir.join(claim),
            None => self.dir.join(format!("{}/{}", self.started, text(&volume["name"]))),
        };
        let number = |value: &Value| value.as_u64().and_then(|it| u32::try_from(it).ok());
        let own = |path: &Path, mode| {
            chown(path, None, number(&spec["securityContext"]["fsGroup"])).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        };
        fs::create_dir_all(&dir).unwrap();
        own(&dir, 0o2775);
        let write = |name: &str, content: &[u8], source: &Value| {
            fs::write(dir.join(name), content).unwrap();
            own(&dir.join(name), number(&source["defaultMode"]).unwrap());
        };
        let (secret, config) = (&volume["secret"], &volume["configMap"]);
        if let Some(name) = secret["secretName"].as_str() {
            let data = &self.plane.request("GET", &path_of("secrets", name), None)["data"];
            for item in items(&secret["items"]) {
                let content = BASE64_STANDARD.decode(text(&data[text(&item["key"])])).unwrap();
                write(text(&item["path"]), &content, secret);
            }
        } else if let Some(name) = config["name"].as_str() {
            let data = &self.plane.request("GET", &path_of("configmaps", name), None)["data"];
            for (file, content) in data.as_object().unwrap() {
                write(file, text(content).as_bytes(), config);
            }
        } else if volume["projected"].is_object() {
            // The API server adds this volume for the pod's service account.
            let account = text(&spec["serviceAccountName"]);
            self.plane.runtime.block_on(self.plane.api.write_credentials(NAMESPACE, account, &dir));
            fs::read_dir(&dir).unwrap().for_each(|file| own(&file.unwrap().path(), 0o644));
        }
        dir
    }
}

/// Builds the command that runs `container`. It ends when the test does.
fn container(
    dir: &Path,
    spec: &Value,
    container: &Value,
    volumes: &BTreeMap<&str, PathBuf>,
) -> Command {
    let mut script = format!("umask 022; mkdir {0}; cd {0}", text(&container["name"]));
    script += MOUNT_IMAGE;
    for mount in items(&container["volumeMounts"]) {
        let source = volumes[text(&mount["name"])].display();
        let access = if mount["readOnly"] == true { "ro" } else { "rw" };
        script += &format!("bind '{source}' {} {access}\n", text(&mount["mountPath"]));
    }
    let ids = &spec["securityContext"];
    script += &format!(
        "exec chroot . setpriv --reuid {} --regid {} --clear-groups --pdeathsig keep \"$@\"",
        ids["runAsUser"], ids["runAsGroup"]
    );
    let log = File::options().create(true).append(true).open(dir.join("log")).unwrap();
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--pid", "--mount", "--kill-child"]);
    command.args(["sh", "-ec", &script, binary()]).args(items(&container["command"]).map(text));
    command.env_clear().current_dir(dir).stdin(Stdio::null());
    command.stdout(log.try_clone().unwrap()).stderr(log);
    command
}

impl Pod {
    fn node(&self) -> &Value {
        &self.object["spec"]["containers"][0]
    }

    /// Returns the container's PID 1.
    fn init(&self) -> Pid {
        children(Pid::from_raw(self.unshare.id().cast_signed()))[0]
    }

    /// Builds a command that runs its arguments in the container.
    fn enter(&self) -> Command {
        let ids = &self.object["spec"]["securityContext"];
        let mut command = Command::new("nsenter");
        command.args(["--pid", "--mount", "--root", "--wd", "--target", &self.init().to_string()]);
        command.arg(format!("--setuid={}", ids["runAsUser"]));
        command.arg(format!("--setgid={}", ids["runAsGroup"]));
        command.env_clear().envs(self.env.clone()).stdin(Stdio::null());
        command
    }

    fn passes(&self, probe: &str) -> bool {
        let get = &self.node()[probe]["httpGet"];
        let port = items(&self.node()["ports"]).find(|port| port["name"] == get["port"]).unwrap();
        let (scheme, path) = (text(&get["scheme"]), text(&get["path"]));
        let url = format!("{scheme}://{}:{}{path}", self.ip, port["containerPort"]);
        // A kubelet does not verify the certificate of a probed pod.
        let mut curl = Command::new("curl");
        curl.args([
            "--disable",
            "--fail",
            "--insecure",
            "--noproxy",
            "*",
            "--max-time",
            "60",
            &url,
        ]);
        curl.output().unwrap().status.success()
    }
}
