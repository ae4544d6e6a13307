//! A node's external dependencies: clock, randomness, network and disk.

use std::{fmt, sync::Arc};

use purlin_core::{Clock, Rng, SystemClock};
#[cfg(feature = "cluster")]
use purlin_net::{Kernel, Network};
use purlin_store::{Disk, RealDisk};

/// The external dependencies of a node. A node's behaviour depends only on these and on the calls
/// it receives, so a simulator can replay it.
///
/// With a network other than the kernel's and a disk that [sleeps](purlin_store::Pace::Sleeps), a
/// node opens no sockets or files and starts no threads. It needs only a tokio runtime with the
/// time driver. Key generation is deliberately not covered, because no observable behaviour depends
/// on the key bytes. Neither are paths and host names in the configuration (certificates, a seed
/// file, DNS), which simulations do not use.
#[non_exhaustive]
pub struct Environment {
    /// Monotonic and wall time. Must advance with the runtime's clock, which drives timers.
    pub clock: Arc<dyn Clock>,
    /// The source of all random choices.
    pub rng: Rng,
    /// The network on which sockets are opened.
    #[cfg(feature = "cluster")]
    pub network: Arc<dyn Network>,
    /// The disk that holds the data dir and the logs.
    pub disk: Arc<dyn Disk>,
}

impl Environment {
    /// Creates an environment from its components.
    #[must_use]
    #[cfg(feature = "cluster")]
    pub fn new(
        clock: Arc<dyn Clock>,
        rng: Rng,
        network: Arc<dyn Network>,
        disk: Arc<dyn Disk>,
    ) -> Self {
        Self { clock, rng, network, disk }
    }

    /// The operating system's clock, randomness, sockets and files.
    #[must_use]
    pub fn system() -> Self {
        Self {
            clock: Arc::new(SystemClock::new()),
            rng: Rng::from_os(),
            #[cfg(feature = "cluster")]
            network: Arc::new(Kernel),
            disk: RealDisk::shared(),
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the generator: its state would reveal all its future output.
        let mut fields = f.debug_struct("Environment");
        #[cfg(feature = "cluster")]
        fields.field("network", &self.network);
        fields.field("clock", &self.clock).field("disk", &self.disk).finish_non_exhaustive()
    }
}
