//! The notes in a backup: one page for each node that has notes.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use purlin::{
    cluster::{MemberCallError, swim::State},
    host::{BackupError, BackupPart, BoxFuture, BoxStream, Host, Page},
    net::rpc::CallError,
};

use crate::{LIST, Notes, Texts};

const VERSION: u32 = 1;
const LIST_WITHIN: Duration = Duration::from_secs(5);

impl Notes {
    /// Returns the notes of each node. A member that does not reply is an error, not an empty list.
    async fn of_all_nodes(&self, host: &Host) -> Vec<Result<Texts, BackupError>> {
        let mut all = vec![Ok(self.texts.lock().await.clone())];
        let Ok(rpc) = host.rpc() else { return all };
        let view = rpc.cluster().view();
        for member in &view.members {
            if member.id == view.me || member.state == State::Left {
                continue;
            }
            match rpc.call(member.name(), LIST, &(), LIST_WITHIN).await {
                // The member does not have this capability.
                Err(MemberCallError::Call(CallError::NoMethod(_))) => {}
                reply => all.push(reply.map_err(|why| BackupError::Unavailable(why.to_string()))),
            }
        }
        all
    }
}

fn page(texts: &Texts) -> Option<Page> {
    let json = serde_json::to_vec(texts).expect("a map of strings is valid JSON");
    (!texts.is_empty()).then(|| Page::new(VERSION, json))
}

impl BackupPart for Notes {
    fn export<'a>(&'a self, host: &'a Host) -> BoxStream<'a, Result<Page, BackupError>> {
        let pages = async {
            let all = self.of_all_nodes(host).await.into_iter();
            let pages: Vec<_> = all.filter_map(|it| it.map(|it| page(&it)).transpose()).collect();
            stream::iter(pages)
        };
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
                let written = self.put(host, title, text).await;
                written.map_err(|why| BackupError::Unavailable(why.to_string()))?;
            }
            Ok(())
        })
    }
}
