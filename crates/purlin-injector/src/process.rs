//! The process of one node, and the signals that disturb it.

use std::{
    io,
    path::Path,
    process::{Child, Command, ExitStatus},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{network::Network, site::NodeSetup};

/// A node that may be running. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    /// Its files and addresses.
    pub setup: NodeSetup,
    child: Option<Child>,
}

impl NodeProcess {
    /// Creates a node that does not run yet.
    #[must_use]
    pub fn new(setup: NodeSetup) -> Self {
        Self { setup, child: None }
    }

    /// Starts `binary` with the variables of `environment`, on a host of a network if one is given.
    /// Does nothing if a process was started and has not been killed or seen to exit.
    pub fn start(
        &mut self,
        binary: &Path,
        host: Option<(&Network, usize)>,
        environment: &[(String, String)],
    ) -> io::Result<()> {
        if self.child.is_none() {
            let mut command = match host {
                Some((network, host)) => network.command(host, &binary.to_string_lossy()),
                None => Command::new(binary),
            };
            command.envs(environment.iter().cloned());
            self.child = Some(self.setup.spawn(command)?);
        }
        Ok(())
    }

    /// Returns the status of a process that has exited by itself. Later calls return `None`.
    pub fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Kills the process with `SIGKILL`, and reaps it.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have just exited.
            child.kill().ok();
            child.wait().ok();
        }
    }

    /// Freezes the process, or lets it continue.
    pub fn set_paused(&self, is_paused: bool) {
        if let Some(child) = &self.child {
            let signal = if is_paused { Signal::SIGSTOP } else { Signal::SIGCONT };
            // The process may have just exited. Its id stays reserved until it is reaped.
            kill(Pid::from_raw(child.id().cast_signed()), signal).ok();
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
