//! The arguments of the commands that belong to no capability, and their help texts.

mod access;
mod cert;
mod cluster;
mod node;
mod operations;
#[cfg(test)]
mod released;
mod settings;
mod telemetry;

pub(crate) use self::{
    access::{AuditCommand, AuditSource, CreateTokenArgs, Lifetime, TokenCommand, node_head},
    cert::CertCommand,
    cluster::{DrainArgs, EventsArgs, MembersArgs, PingArgs},
    node::{ConfigArgs, ConfigCommand, LogArgs, NodeArgs, UpArgs},
    operations::{BackupArgs, ContextCommand, ForgetArgs, JoinArgs, PartArgs, RestoreArgs},
    settings::{ChangeArgs, SettingsCommand},
    telemetry::{SupportBundleArgs, TopArgs, TopSort},
};

#[cfg(test)]
impl UpArgs {
    /// Parses the options of `purlin up`.
    pub(crate) fn of(options: &[&str]) -> Self {
        use clap::{Args as _, FromArgMatches as _};
        let parser = Self::augment_args(clap::Command::new("up").no_binary_name(true));
        Self::from_arg_matches(&parser.try_get_matches_from(options).unwrap()).unwrap()
    }
}
