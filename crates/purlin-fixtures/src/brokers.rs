//! RabbitMQ and NATS. Both keep their data over a restart, and accept the user `purlin`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
};

use crate::{TestServer, own_address, server::directory};

/// The program on Debian's PATH would run this one as another user, in the system's directories.
const DEBIAN_RABBITMQ: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

impl TestServer {
    /// Starts RabbitMQ with the further lines `config` in `rabbitmq.conf`. This takes several seconds.
    pub async fn rabbitmq(config: &str) -> Self {
        let (dir, address, [epmd, distribution]) = (directory(), own_address(), free_addresses());
        let (home, epmd_port, secret) = (dir.path().display(), epmd.port(), Self::SECRET);
        // Erlang would otherwise start an epmd that listens everywhere and outlives the test.
        let command_line = format!("epmd -address 127.0.0.1 -port {epmd_port}");
        let epmd = Self::start(directory(), epmd, command_line).await;
        let config = format!(
            "listeners.tcp.1 = {address}\ndefault_user = purlin\ndefault_pass = {secret}\n\
             log.file = false\nlog.console = true\n{config}\n"
        );
        let program =
            if Path::new(DEBIAN_RABBITMQ).exists() { DEBIAN_RABBITMQ } else { "rabbitmq-server" };
        // Under systemd the script becomes the server, so that `kill` reaches it. The tick is when it
        // checks `consumer_timeout`, by default once a minute.
        let script = format!(
            "export HOME={home} LANG=C.UTF-8 RUNNING_UNDER_SYSTEMD=true \
             ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT={epmd_port} \
             ERL_FLAGS='-start_epmd false -kernel inet_dist_use_interface {{127,0,0,1}} \
             +sbwt none +sbwtdcpu none +sbwtdio none -rabbit channel_tick_interval 500' \
             RABBITMQ_NODENAME=rabbit@localhost RABBITMQ_DIST_PORT={} \
             RABBITMQ_CONF_ENV_FILE={home}/none RABBITMQ_CONFIG_FILE={home}/rabbitmq.conf \
             RABBITMQ_ADVANCED_CONFIG_FILE={home}/advanced.config RABBITMQ_LOG_BASE={home} \
             RABBITMQ_ENABLED_PLUGINS_FILE={home}/plugins RABBITMQ_MNESIA_BASE={home}/data\n\
             exec {program}\n",
            distribution.port()
        );
        for (name, text) in [("rabbitmq.conf", &*config), ("start", &script), ("plugins", "[].")] {
            fs::write(dir.path().join(name), text).expect("it is writable");
        }
        let mut server = Self::new(dir, address, "sh start".to_owned());
        (server.greeting, server.companion) = (b"AMQP\0\0\x09\x01", Some(Box::new(epmd)));
        server.restart().await;
        server
    }

    /// Starts a NATS server with JetStream, and with the further lines `config` in `nats.conf`. A key in
    /// them replaces the default, such as `authorization`.
    pub async fn nats(config: &str) -> Self {
        let (dir, address, secret) = (directory(), own_address(), Self::SECRET);
        let config = format!(
            "listen: \"{address}\"\njetstream {{ store_dir: data }}\n\
             authorization {{ user: purlin, password: \"{secret}\" }}\n{config}\n"
        );
        fs::write(dir.path().join("nats.conf"), config).expect("it is writable");
        Self::start(dir, address, "nats-server -c nats.conf".to_owned()).await
    }

    /// Returns the URL of a broker with its user and password. `scheme` is `amqp` or `nats`.
    #[must_use]
    pub fn url(&self, scheme: &str) -> String {
        format!("{scheme}://purlin:{}@{}", Self::SECRET, self.address())
    }
}

/// Returns free addresses on 127.0.0.1, the only host on which Erlang looks for its epmd.
fn free_addresses() -> [SocketAddr; 2] {
    let bind = |()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
    [(); 2].map(bind).map(|listener| listener.local_addr().expect("it is bound"))
}
