//! The commands that start nodes.

use clap::Subcommand;
use purlin_command::{CommandResult, Commands, Global, Group, Output, on_runtime};

use crate::{
    args::{JoinArgs, NodeArgs, UpArgs},
    join,
    node::{self, Extensions},
    up,
};

pub(super) fn commands(extensions: Extensions) -> Commands {
    Commands::without_runtime(Group::Cluster, move |global, command, output| {
        run(&extensions, global, command, output)
    })
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a local cluster: one process per node, certificates included
    #[command(after_help = "\
Examples:
  purlin up                                      n1, n2, n3 on ports 4900.. and 7400..
  purlin up --nodes 5 --data /tmp/five           five nodes, files in /tmp/five
  purlin up --http-port 5900 --cluster-port 8400 --data /tmp/second
                                                 a second cluster: `purlin --cluster second ...`
  purlin up --cells 3 --wan 80ms                 three regions: `purlin --cluster us ...`

Each node has its own directory DIR/nI with purlin.toml, pid, log and data. A later `up` on the
same DIR resumes it. Ctrl-C drains all nodes; a second Ctrl-C stops them at once.
Bring a killed node back with `purlin node --data DIR/nI`.")]
    Up(UpArgs),
    /// Run one node in the foreground
    #[command(after_help = "\
Examples:
  purlin node --config /etc/purlin.toml
  purlin node --data ./n2                        reads ./n2/purlin.toml, keeps ./n2/data
  purlin node --config base.toml --name n7 --join 10.0.0.1:7400,10.0.0.2:7400
  PURLIN_LOG__LEVEL=debug purlin node --data ./n2

Flags override PURLIN_SECTION__KEY variables, which override the file. Ctrl-C or SIGTERM drains and
leaves; a second one stops at once. `purlin config show` lists every key.")]
    Node(NodeArgs),
    /// Add a new node to a running cluster and run it
    Join(JoinArgs),
}

fn run(
    extensions: &Extensions,
    global: &Global,
    command: &Command,
    output: &mut Output,
) -> CommandResult {
    match command {
        Command::Up(args) => on_runtime(up::up(args, global.cluster.as_deref(), output)),
        Command::Node(args) => node::run(extensions, args, output),
        Command::Join(args) => {
            let node = on_runtime(join::prepare(extensions.sources(), global, args, output))?;
            if args.no_start { Ok(()) } else { node::run(extensions, &node, output) }
        }
    }
}
