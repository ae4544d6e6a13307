//! The notes in a backup: those of all nodes, which a restore puts on one node.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use purlin::{
    cluster::MemberCallError,
    host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page},
    net::rpc::CallError,
};

use crate::{LIST, Notes, Texts};

const VERSION: u32 = 1;
const LIST_WITHIN: Duration = Duration::from_secs(5);

impl Notes {
    /// Merges the notes of all nodes. A title that has several texts is kept once for each node.
    async fn of_all_nodes(&self, host: &Host) -> Result<Texts, BackupError> {
        let mut all = self.all().await;
        let Ok(rpc) = host.rpc() else { return Ok(all) };
        let view = rpc.cluster().view();
        // A drained member is asked too, because its disk still has its notes.
        for member in view.members.iter().filter(|member| member.id != view.me) {
            let name = member.name();
            let texts = match rpc.call(name, LIST, &(), LIST_WITHIN).await {
                // The member does not have this capability.
                Err(MemberCallError::Call(CallError::NoMethod(_))) => continue,
                reply => reply.map_err(|why| {
                    let advice = format!("start {name}, or give up its notes with `forget {name}`");
                    BackupError::Unavailable(format!("{why}: {advice}"))
                })?,
            };
            for (title, text) in texts {
                let is_taken = all.get(&title).is_some_and(|other| *other != text);
                all.insert(if is_taken { format!("{title} ({name})") } else { title }, text);
            }
        }
        Ok(all)
    }
}

/// A node has at most 1,000 short notes, so one page is enough for a small cluster.
fn page(texts: &Texts) -> Option<Page> {
    let json = serde_json::to_vec(texts).expect("a map of strings is valid JSON");
    (!texts.is_empty()).then(|| Page::new(VERSION, json))
}

impl BackupPart for Notes {
    fn export<'a>(&'a self, host: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let pages =
            async { stream::iter(self.of_all_nodes(host).await.map(|all| page(&all)).transpose()) };
        pages.flatten_stream().boxed()
    }

    fn restore<'a>(&'a self, host: &'a Host, page: Page) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            if page.version != VERSION {
                let text =
                    format!("notes have version {}, and this build reads {VERSION}", page.version);
                return Err(BackupError::Refused(text));
            }
            let texts: Texts = serde_json::from_slice(&page.bytes)
                .map_err(|why| BackupError::Refused(why.to_string()))?;
            for (title, text) in &texts {
                let written = self.store(host, title, text).await;
                written.map_err(|why| BackupError::Unavailable(why.to_string()))?;
            }
            Ok(())
        })
    }
}
