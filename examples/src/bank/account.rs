//! An account: its events, and the commands that decide on them.

use serde::{Deserialize, Serialize};

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Opened {
    pub(crate) owner: String,
}

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Deposited {
    pub(crate) cents: u32,
}

#[purlin::event]
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Withdrawn {
    pub(crate) cents: u32,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the account is open already")]
    Open,
    #[error("the account does not exist")]
    Missing,
    #[error("the balance is only {0} cents")]
    TooLittle(u64),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Account {
    is_open: bool,
    pub(crate) cents: u64,
}

#[purlin::aggregate(snapshot = "100 events")]
impl Account {
    #[command]
    pub(crate) fn open(&self, owner: String) -> Result<Opened, Refused> {
        if self.is_open { Err(Refused::Open) } else { Ok(Opened { owner }) }
    }

    #[command]
    pub(crate) fn deposit(&self, cents: u32) -> Result<Deposited, Refused> {
        if self.is_open { Ok(Deposited { cents }) } else { Err(Refused::Missing) }
    }

    #[command]
    pub(crate) fn withdraw(&self, cents: u32) -> Result<Withdrawn, Refused> {
        if self.cents < cents.into() {
            return Err(Refused::TooLittle(self.cents));
        }
        Ok(Withdrawn { cents })
    }

    #[apply]
    fn opened(&mut self, _: &Opened) {
        self.is_open = true;
    }

    #[apply]
    fn deposited(&mut self, event: &Deposited) {
        self.cents += u64::from(event.cents);
    }

    #[apply]
    fn withdrawn(&mut self, event: &Withdrawn) {
        self.cents -= u64::from(event.cents);
    }
}

#[test]
fn an_account_is_never_overdrawn() {
    let past = || (Opened { owner: "Ada".into() }, Deposited { cents: 300 });
    Account::given(past()).withdraw(300).then(Withdrawn { cents: 300 });
    Account::given(past()).withdraw(301).refused(Refused::TooLittle(300));
}
