//! Assigns ports to the nodes and checks that they are free.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
};

use purlin_command::{CommandResult, Failure, contexts};

use super::NodePlan;
use crate::args::UpArgs;

const GATEWAYS_MAX: u16 = 3;

/// Gives each node its ports.
pub(super) fn plan(args: &UpArgs) -> Result<Vec<NodePlan>, Failure> {
    let nodes = args.nodes * args.cells.unwrap_or(1);
    // The ports of the gateways follow the cluster ports.
    let cluster_ports = if args.cells.is_some() { 2 * nodes } else { nodes };
    let (http, cluster) = (args.http_port, args.cluster_port);
    for (flag, first, count) in
        [("--http-port", http, nodes), ("--cluster-port", cluster, cluster_ports)]
    {
        if first.checked_add(count - 1).is_none() {
            return Err(Failure::Usage(format!(
                "{flag} {first} leaves too few ports for {nodes} nodes below port 65536"
            )));
        }
    }
    if http.abs_diff(cluster) < if http < cluster { nodes } else { cluster_ports } {
        return Err(Failure::Usage(format!(
            "--http-port {http} and --cluster-port {cluster} overlap for {nodes} nodes"
        )));
    }
    let is_gateway = |index: u16| args.cells.is_some() && index % args.nodes < GATEWAYS_MAX;
    Ok((0..nodes)
        .map(|index| NodePlan {
            gateway_port: is_gateway(index).then(|| cluster + nodes + index),
            name: format!("n{}", index + 1),
            http_port: args.http_port + index,
            cluster_port: args.cluster_port + index,
        })
        .collect())
}

/// Binds every port before any node starts, so that the error for a port in use can name the flag
/// that changes it.
pub(super) fn probe(plan: &[NodePlan]) -> CommandResult {
    for (index, node) in plan.iter().enumerate() {
        let here = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let tcp = |port| TcpListener::bind(here(port)).map(drop);
        let udp = |port| UdpSocket::bind(here(port)).map(drop);
        let checks = [
            ("TCP", "--http-port", node.http_port, tcp(node.http_port)),
            ("TCP", "--cluster-port", node.cluster_port, tcp(node.cluster_port)),
            ("UDP", "--cluster-port", node.cluster_port, udp(node.cluster_port)),
        ];
        let of_gateway = node.gateway_port.into_iter().flat_map(|port| {
            [("TCP", "--cluster-port", port, tcp(port)), ("UDP", "--cluster-port", port, udp(port))]
        });
        for (protocol, flag, port, result) in checks.into_iter().chain(of_gateway) {
            match result {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    return Err(Failure::NotDone(port_in_use_message(
                        protocol, port, &node.name, flag, index,
                    )));
                }
                Err(error) => {
                    return Err(Failure::NotDone(format!(
                        "cannot use {protocol} port {port} of {}, chosen by {flag}: {error}",
                        node.name
                    )));
                }
            }
        }
    }
    Ok(())
}

fn port_in_use_message(protocol: &str, port: u16, name: &str, flag: &str, index: usize) -> String {
    let holder =
        holder(port).map(|(pid, program)| format!(" by {program} (pid {pid})")).unwrap_or_default();
    let another = contexts::clusters()
        .into_iter()
        .find(|cluster| cluster.nodes.iter().any(|node| node.url.ends_with(&format!(":{port}"))))
        .map(|cluster| {
            format!(
                ", part of the cluster in {} that `purlin up` (pid {}) runs",
                cluster.dir.display(),
                cluster.pid
            )
        })
        .unwrap_or_default();
    let next = if index == 0 { String::new() } else { format!(" (its first port plus {index})") };
    let other_dir = if another.is_empty() { "" } else { ", and another directory with --data" };
    format!(
        "{protocol} port {port}, wanted for {name}, is taken{holder}{another}: choose another with {flag}{next}{other_dir}"
    )
}

/// Returns the pid and name of the process that listens on `port`, if this user can see it.
fn holder(port: u16) -> Option<(u32, String)> {
    let inode = ["/proc/net/tcp", "/proc/net/tcp6", "/proc/net/udp", "/proc/net/udp6"]
        .iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .find_map(|table| inode_of(&table, port).map(str::to_owned))?;
    let wanted = format!("socket:[{inode}]");
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        if files.flatten().any(|file| {
            fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == wanted.as_str())
        }) {
            let program = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Some((pid, program.trim().to_owned()));
        }
    }
    None
}

/// Finds the inode of the listening TCP socket (state 0A) or unconnected UDP socket (state 07) on
/// `port` in a `/proc/net` table.
fn inode_of(table: &str, port: u16) -> Option<&str> {
    let wanted = format!(":{port:04X}");
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<_> = line.split_ascii_whitespace().collect();
        let (local, state, inode) = (fields.get(1)?, fields.get(3)?, fields.get(9)?);
        (local.ends_with(&wanted) && matches!(*state, "0A" | "07")).then_some(*inode)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_the_next_ports() {
        let plan = plan(&UpArgs::of(&["--nodes", "2", "--http-port", "5000"])).unwrap();
        assert_eq!(
            plan[1],
            NodePlan { name: "n2".into(), http_port: 5001, cluster_port: 7401, gateway_port: None }
        );
    }

    #[test]
    fn invalid_port_ranges_are_refused() {
        assert!(matches!(plan(&UpArgs::of(&["--http-port", "7399"])), Err(Failure::Usage(_))));
        assert!(matches!(plan(&UpArgs::of(&["--http-port", "65534"])), Err(Failure::Usage(_))));
        plan(&UpArgs::of(&["--http-port", "65533"])).unwrap();
    }

    #[test]
    fn the_error_for_a_used_port_names_its_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let plan =
            [NodePlan { name: "n1".into(), http_port: port, cluster_port: 0, gateway_port: None }];
        let Err(Failure::NotDone(text)) = probe(&plan) else { panic!("the port is taken") };
        assert!(text.contains(&format!("TCP port {port}")), "{text}");
        assert!(text.contains(&format!("(pid {})", std::process::id())), "{text}");
        assert!(text.contains("--http-port"), "{text}");
    }

    #[test]
    fn the_listening_socket_is_found_among_others() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n   0: 0100007F:1324 0100007F:9999 01 00000000:00000000 00:00000000 00000000     0        0 111 1\n   1: 0100007F:1324 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 222 1\n";
        assert_eq!(inode_of(table, 0x1324), Some("222"));
        assert_eq!(inode_of(table, 0x1325), None);
    }
}
