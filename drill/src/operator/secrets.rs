//! docs/operations/certificates.md. All nodes read one `ca.pem` and one `gossip.key`.

use std::{fs, time::Duration};

use purlin::core::Rng;
use tokio::time::sleep;

use super::Done;
use crate::{drill::Drill, site::hosts};

/// A node reads a changed file within two seconds.
const READ_WITHIN: Duration = Duration::from_secs(3);

impl Drill {
    /// Replaces the authority with all its certificates, and the gossip key. Each takes three steps.
    pub(super) async fn rotate_keys(&self, rng: &mut Rng) -> Done {
        let (ca, gossip) = ("ca/ca.pem", "gossip.key");
        let new = format!("ca-{}", self.now().as_millis());
        self.cert(format!("new-ca --out {new}")).await?;
        self.cert(format!("gossip-key --out {new}/{gossip}")).await?;
        let read = |file: &str| {
            fs::read_to_string(self.site.folder.join(file)).map_err(|it| it.to_string())
        };
        let write = |file: &str, parts: &[&str]| {
            fs::write(self.site.folder.join(file), parts.concat()).map_err(|it| it.to_string())
        };
        let (old_ca, new_ca) = (read(ca)?, read(&format!("{new}/ca.pem"))?);
        let (old_key, new_key) = (read(gossip)?, read(&format!("{new}/{gossip}"))?);
        write(ca, &[&old_ca, &new_ca])?;
        write(gossip, &[&old_key, &new_key])?;
        sleep(READ_WITHIN).await;
        for name in hosts() {
            self.cert(format!("renew {name} --ca {new}")).await?;
        }
        write(gossip, &[&new_key, &old_key])?;
        sleep(READ_WITHIN).await;
        write(ca, &[&new_ca])?;
        write(gossip, &[&new_key])?;
        sleep(READ_WITHIN).await;
        // Open connections stay open, so only a restart shows that the new files work.
        self.restart(self.shuffled(rng)[0], None).await
    }

    /// Runs `purlin cert LINE` in the drill's folder.
    async fn cert(&self, line: String) -> Done {
        self.note(&format!("  purlin cert {line}"));
        let (binary, folder) =
            (self.site.binary.clone().ok_or("it needs processes")?, self.site.folder.clone());
        let run =
            move || purlin_injector::site::cert(&binary, &folder, &Vec::from_iter(line.split(' ')));
        tokio::task::spawn_blocking(run).await.map_err(|error| error.to_string())?
    }
}
