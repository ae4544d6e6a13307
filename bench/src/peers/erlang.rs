//! Erlang: Debian's `erlang-base`, its plain `gen_server` and `pg`, modules compiled when needed.
//!
//! Configuration:
//! - The emulator's defaults: one scheduler per core, kernel poll, and JIT if the build has it.
//! - Distribution over loopback TCP with `TCP_NODELAY` and without TLS, both defaults. Purlin has
//!   TLS on.
//! - A distribution buffer of 128 MB, as RabbitMQ ships, so that a sender is not suspended after
//!   every megabyte.
//! - A private `epmd` on a free port, so that other Erlang nodes on the machine are unaffected.
//!
//! Scheduler busy-waiting (`+sbwt`) made no difference beyond noise in any row and stays at its
//! default. Measured loops run compiled and in their own processes, not in the shell.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::deployment::{Daemon, Deployment, Process};
use crate::failure::Failure;
use crate::harness::{Harness, free_port, wait_for_listener};
use crate::machine::{ERL, ERLC, RABBITMQ};

/// The names and source code of the Erlang benchmark modules.
const MODULES: &[(&str, &str)] = &[
    ("bench_worker", include_str!("erlang/bench_worker.erl")),
    ("bench_adder", include_str!("erlang/bench_adder.erl")),
    ("bench_calls", include_str!("erlang/bench_calls.erl")),
    ("bench_broadcast", include_str!("erlang/bench_broadcast.erl")),
    ("bench_global", include_str!("erlang/bench_global.erl")),
    ("bench_ra", include_str!("erlang/bench_ra.erl")),
    ("bench_mnesia", include_str!("erlang/bench_mnesia.erl")),
];

/// Compiled modules and a running `epmd`.
#[derive(Debug)]
pub(crate) struct Erlang {
    modules: PathBuf,
    epmd_port: u16,
    _epmd: Daemon,
}

impl Erlang {
    /// Compiles [`MODULES`] under `scratch` and starts `epmd`.
    pub(crate) fn prepare(scratch: &Path) -> Result<Self, Failure> {
        let modules = scratch.join("erlang");
        fs::create_dir_all(&modules)
            .map_err(Failure::os("making a directory for Erlang modules"))?;
        let mut compiler = Command::new(ERLC.find()?);
        compiler.current_dir(&modules).arg("+inline").arg("-o").arg(&modules);
        for (name, source) in MODULES {
            let file = modules.join(format!("{name}.erl"));
            fs::write(&file, source).map_err(Failure::os(format!("writing {name}.erl")))?;
            compiler.arg(file);
        }
        let output = compiler.output().map_err(Failure::os("running erlc"))?;
        if !output.status.success() {
            return Err(Failure::Process {
                label: "erlc".to_owned(),
                what: String::from_utf8_lossy(&output.stdout).into_owned(),
            });
        }
        let epmd_port = free_port()?;
        // Run epmd in the foreground: as a daemon it would outlive the benchmark.
        let mut epmd = Command::new(ERL.find()?.with_file_name("epmd"));
        epmd.args(["-address", "127.0.0.1", "-port", &epmd_port.to_string()]);
        let daemon = Daemon::start("epmd", epmd)?;
        wait_for_listener("epmd", SocketAddr::from(([127, 0, 0, 1], epmd_port)))?;
        Ok(Self { modules, epmd_port, _epmd: daemon })
    }

    /// Starts a node called `name` that runs `module:function(arguments)`.
    fn node(
        &self,
        name: &str,
        module: &str,
        function: &str,
        arguments: &[&str],
    ) -> Result<Process, Failure> {
        self.node_with(None, name, module, function, arguments)
    }

    /// As [`Erlang::node`], with the applications in the folder `libraries`.
    fn node_with(
        &self,
        libraries: Option<&Path>,
        name: &str,
        module: &str,
        function: &str,
        arguments: &[&str],
    ) -> Result<Process, Failure> {
        let mut command = Command::new(ERL.find()?);
        command.env_remove("ERL_LIBS");
        if let Some(libraries) = libraries {
            command.env("ERL_LIBS", libraries);
        }
        command
            .env("ERL_EPMD_PORT", self.epmd_port.to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("ERL_CRASH_DUMP_BYTES", "0")
            // Override HOME, so that the user's cookie file is neither read nor created.
            .env("HOME", &self.modules)
            .args(["-noshell", "-start_epmd", "false", "-setcookie", "purlin-bench"])
            .args(["-name", &format!("{name}@127.0.0.1")])
            .args(["-kernel", "inet_dist_use_interface", "{127,0,0,1}"])
            .args(["+zdbbl", "128000"])
            .arg("-pa")
            .arg(&self.modules)
            .args(["-run", module, function])
            .args(arguments);
        // Flags inherited from the user's environment would distort the results.
        for (key, _) in env::vars_os().filter(|(key, _)| key.to_string_lossy().ends_with("_FLAGS"))
        {
            command.env_remove(key);
        }
        Process::start(format!("Erlang node {name}"), command)
    }
}

/// Calls within one node.
pub(crate) fn local_call(harness: &Harness) -> Result<Deployment, Failure> {
    Ok(Deployment::with_driver(harness.erlang()?.node(
        "local_call",
        "bench_calls",
        "local_call",
        &[],
    )?))
}

/// Casts within one node.
pub(crate) fn local_cast(harness: &Harness) -> Result<Deployment, Failure> {
    Ok(Deployment::with_driver(harness.erlang()?.node(
        "local_cast",
        "bench_calls",
        "local_cast",
        &[],
    )?))
}

/// One process calls a `gen_server` on another node.
pub(crate) fn remote_call(harness: &Harness) -> Result<Deployment, Failure> {
    remote(harness, "remote_call", &["1"])
}

/// 64 processes call one `gen_server` on another node.
pub(crate) fn remote_call_64(harness: &Harness) -> Result<Deployment, Failure> {
    remote(harness, "remote_call", &["64"])
}

/// One process casts to a `gen_server` on another node.
pub(crate) fn remote_cast(harness: &Harness) -> Result<Deployment, Failure> {
    remote(harness, "remote_cast", &[])
}

fn remote(harness: &Harness, function: &str, arguments: &[&str]) -> Result<Deployment, Failure> {
    let erlang = harness.erlang()?;
    let tag = format!("{function}{}", arguments.concat());
    let server = erlang.node(&format!("{tag}_server"), "bench_calls", "serve", &[])?;
    let mut with_server = vec![server.ready.as_str()];
    with_server.extend(arguments);
    let client = erlang.node(&format!("{tag}_client"), "bench_calls", function, &with_server)?;
    Ok(Deployment::with_driver(client).passive(server))
}

/// One caller on the first of three nodes registers names in `global`.
pub(crate) fn global_names(harness: &Harness) -> Result<Deployment, Failure> {
    let erlang = harness.erlang()?;
    let other =
        |number: u8| erlang.node(&format!("global_{number}"), "bench_global", "passive", &[]);
    let (second, third) = (other(2)?, other(3)?);
    let caller =
        erlang.node("global_1", "bench_global", "register", &[&second.ready, &third.ready])?;
    Ok(Deployment::with_driver(caller).passive(second).passive(third))
}

/// Starts a three-node ra cluster, with `clients` processes that run `work` on the leader's node.
///
/// Uses ra as RabbitMQ ships it, with `datasync` for the write-ahead log and the other defaults.
/// RabbitMQ itself is not started. Pipelined commands have normal priority.
pub(crate) fn ra(harness: &Harness, work: &str, clients: u64) -> Result<Deployment, Failure> {
    let erlang = harness.erlang()?;
    let plugins = plugins()?;
    let node = |number: u8, function: &str, arguments: &[&str]| {
        let folder = harness.new_folder("ra")?;
        let mut with_folder = vec![folder.as_str()];
        with_folder.extend(arguments);
        let name = format!("ra_{work}_{clients}_{number}");
        erlang.node_with(Some(&plugins), &name, "bench_ra", function, &with_folder)
    };
    let (second, third) = (node(2, "passive", &[])?, node(3, "passive", &[])?);
    let arguments = [work, &clients.to_string(), &second.ready, &third.ready];
    Ok(Deployment::with_driver(node(1, "drive", &arguments)?).passive(second).passive(third))
}

/// Starts three Mnesia nodes, which answer the requests of the `tables-bank` case.
pub(crate) fn mnesia(harness: &Harness) -> Result<Vec<Process>, Failure> {
    let mut nodes: Vec<Process> = Vec::new();
    for number in ["0", "1", "2"] {
        let (name, folder) = (format!("mnesia_{number}"), harness.new_folder("mnesia")?);
        let mut arguments = vec![folder.as_str(), number];
        arguments.extend(nodes.iter().map(|node| node.ready.as_str()));
        nodes.push(harness.erlang()?.node(&name, "bench_mnesia", "serve", &arguments)?);
    }
    Ok(nodes)
}

/// Finds RabbitMQ's plugin directory, which contains ra.
fn plugins() -> Result<PathBuf, Failure> {
    let versions = fs::read_dir("/usr/lib/rabbitmq/lib").map_err(Failure::os("looking for ra"))?;
    versions
        .filter_map(|entry| Some(entry.ok()?.path().join("plugins")))
        .find(|plugins| plugins.is_dir())
        .ok_or(Failure::Missing { program: RABBITMQ.program, package: RABBITMQ.package })
}

/// How a message gets to the members of a `pg` group.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Broadcast {
    /// One message to each member on any node, as with plain `pg`.
    Members,
    /// One message to a relay on each node, which forwards it to the local members. Phoenix.PubSub
    /// does this on top of `pg`.
    Relays,
}

/// A `pg` group with `members` on each of three nodes, and one sender on the first.
pub(crate) fn broadcast(
    harness: &Harness,
    how: Broadcast,
    members: u64,
    payload: usize,
) -> Result<Deployment, Failure> {
    let erlang = harness.erlang()?;
    let how = match how {
        Broadcast::Members => "members",
        Broadcast::Relays => "relays",
    };
    let (per_node, payload) = (members.to_string(), payload.to_string());
    let listener = |number: u8| {
        erlang.node(&format!("{how}_{number}"), "bench_broadcast", "listen", &[&per_node])
    };
    let (second, third) = (listener(2)?, listener(3)?);
    let arguments = [how, &per_node, &payload, &second.ready, &third.ready];
    let sender = erlang.node(&format!("{how}_1"), "bench_broadcast", "send", &arguments)?;
    Ok(Deployment::default()
        .receiver(second, members)
        .receiver(third, members)
        .driver(sender, members))
}
