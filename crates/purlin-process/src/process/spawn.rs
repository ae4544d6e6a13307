//! Spawns processes.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::{
    AnyProcess, Context, ExitReason, ProcessRef, Processes, RemoteServer, Server, SpawnError,
    SpawnOptions,
    process::{
        startup::{StartListener, Startup},
        task::run,
        typed::{Decode, Process},
    },
};

impl Processes {
    /// Starts a process and waits for its `init`.
    ///
    /// # Errors
    /// [`SpawnError`]. No process is left running.
    ///
    /// # Cancel safety
    /// Dropping the future kills a process whose `init` has not ended.
    pub async fn spawn<S: Server>(
        &self,
        args: S::Args,
        options: SpawnOptions,
    ) -> Result<ProcessRef<S>, SpawnError> {
        self.start(args, options, None, false, None).await
    }

    /// Starts a process that other nodes may send to, and waits for its `init`.
    ///
    /// # Errors
    /// [`SpawnError`]. No process is left running.
    ///
    /// # Cancel safety
    /// Dropping the future kills a process whose `init` has not ended.
    pub async fn spawn_remote<S: RemoteServer>(
        &self,
        args: S::Args,
        options: SpawnOptions,
    ) -> Result<ProcessRef<S>, SpawnError> {
        self.start(args, options, None, false, Some(S::receive)).await
    }

    async fn start<S: Server>(
        &self,
        args: S::Args,
        options: SpawnOptions,
        parent: Option<AnyProcess>,
        linked: bool,
        decode: Option<Decode<S>>,
    ) -> Result<ProcessRef<S>, SpawnError> {
        let (sender, receiver) = oneshot::channel();
        let startup = Startup { parent, linked, restarts: 0, ready: StartListener::Waiter(sender) };
        let process = self.launch(args, options, startup, decode)?;
        let mut kill_guard = KillOnDrop(Some(process.untyped()));
        let outcome = receiver.await;
        kill_guard.0 = None;
        match outcome {
            Ok(Ok(())) => Ok(process),
            Ok(Err(error)) => Err(error),
            // The runtime dropped the task.
            Err(_) => Err(SpawnError::Init(ExitReason::Killed)),
        }
    }

    /// Starts a process without waiting for its `init`.
    pub(crate) fn launch<S: Server>(
        &self,
        args: S::Args,
        options: SpawnOptions,
        startup: Startup,
        decode: Option<Decode<S>>,
    ) -> Result<ProcessRef<S>, SpawnError> {
        let system = self.system();
        let reservation = system.reserve()?;
        let process =
            ProcessRef(Process::new(system, system.next_process(), &options, &startup, decode));
        system.insert(reservation, &process.untyped(), &options, &startup)?;
        tokio::spawn(run(Arc::clone(&process.0), args, &options, startup.ready));
        Ok(process)
    }
}

impl<S: Server> Context<S> {
    /// Starts a process linked to this one and waits for its `init`.
    ///
    /// # Errors
    /// [`SpawnError`]. No process is left running. If `init` fails, its exit also propagates
    /// through the link.
    ///
    /// # Cancel safety
    /// Dropping the future kills a process whose `init` has not ended.
    pub async fn spawn_linked<T: Server>(
        &self,
        args: T::Args,
        options: SpawnOptions,
    ) -> Result<ProcessRef<T>, SpawnError> {
        self.processes().start(args, options, Some(self.process().clone()), true, None).await
    }
}

/// Kills a starting process if its spawn is cancelled.
struct KillOnDrop(Option<AnyProcess>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(process) = &self.0 {
            process.kill();
        }
    }
}
