//! The options that choose the keys of a command: key mode, column family and keyspace.

use std::io::Write;

use clap::Args;
use client::Client;
use types::{Cf, Code, KeyMode};

use super::{Op, raw, txn};
use crate::cli::{
    CliError, Format, Global,
    connection::{connect_to_keyspace, wake_bare_server},
    key_hints::{Hints, unsupported_on_tikv},
};

/// Options that select the data a command operates on: column family, key mode and keyspace.
#[derive(Clone, Debug, Default, Args)]
pub(in crate::cli) struct ScopeArgs {
    /// Column family: default, lock or write. Implies --raw.
    #[arg(long, value_name = "CF", value_parser = parse_cf, help_heading = "Data")]
    pub cf: Option<Cf>,
    /// Use raw keys, as TiKV's raw clients do.
    #[arg(long, conflicts_with = "txn", help_heading = "Data")]
    pub raw: bool,
    /// Use transactional keys, also where the cluster or the keyspace defaults to raw keys.
    #[arg(long, help_heading = "Data")]
    pub txn: bool,
    /// Keyspace to use (API mode v2 only) [default: DEFAULT].
    #[arg(long, value_name = "NAME", help_heading = "Data")]
    pub keyspace: Option<String>,
}

impl ScopeArgs {
    /// Returns the kind of key that the user has chosen, if any.
    pub(in crate::cli) fn named_mode(&self) -> Option<KeyMode> {
        if self.txn {
            Some(KeyMode::Txn)
        } else {
            (self.raw || self.cf.is_some()).then_some(KeyMode::Raw)
        }
    }

    pub(in crate::cli) fn cf(&self) -> Cf {
        self.cf.unwrap_or(Cf::Default)
    }

    /// Executes `op` outside a transaction. Returns the same number as [`raw::perform`].
    pub(in crate::cli) async fn autocommit(
        &self,
        client: &Client,
        mode: KeyMode,
        op: &Op,
        format: Format,
        out: &mut impl Write,
    ) -> Result<usize, CliError> {
        let hints = self.hints(client, mode);
        hints.check_op(op).await?;
        let result = match mode {
            KeyMode::Raw => raw::perform(op, &client.raw().with_cf(self.cf()), format, out).await,
            KeyMode::Txn => txn::perform_autocommit(op, &client.txn(), format, out).await,
        };
        hints.explain(op, result).await
    }

    pub(in crate::cli) fn hints<'a>(&self, client: &'a Client, mode: KeyMode) -> Hints<'a> {
        Hints { client, mode, is_deliberate: self.named_mode().is_some() }
    }

    /// Connects to the cluster and selects the keyspace.
    pub(in crate::cli) async fn connect(&self, global: &Global) -> Result<Client, CliError> {
        wake_bare_server(global).await;
        connect_to_keyspace(global, self.keyspace.as_deref()).await
    }

    /// Returns the kind of key that the user has chosen, or else the cluster's default.
    pub(in crate::cli) async fn mode(&self, client: &Client) -> Result<KeyMode, CliError> {
        let mode = match self.named_mode() {
            // A wrong guess corrupts TiKV, so --cf does not count as a choice there.
            _ if client.is_tikv() && !self.raw && !self.txn => {
                return Err(CliError::new(Code::Unsupported, "the cluster's key mode is unknown")
                    .with_cause(
                        "The cluster is TiKV, which does not record its kind of key. A command of \
                         the wrong kind would misread or corrupt the data.",
                    )
                    .with_remedy("pass --raw or --txn, whichever the cluster's applications use"));
            }
            Some(mode) => mode,
            None => client.default_key_mode().await?,
        };
        self.check_cf(client, mode)?;
        Ok(mode)
    }

    /// Rejects a column family that keys of the kind `mode` cannot use.
    pub(in crate::cli) fn check_cf(&self, client: &Client, mode: KeyMode) -> Result<(), CliError> {
        if self.cf() == Cf::Default {
            return Ok(());
        }
        if client.is_tikv() {
            return Err(unsupported_on_tikv("use another column family"));
        }
        if mode == KeyMode::Txn {
            return Err(CliError::usage("cannot use --cf with transactional keys")
                .with_cause("Only raw keys have column families.")
                .with_remedy("omit --cf, or use raw keys"));
        }
        Ok(())
    }
}

fn parse_cf(name: &str) -> Result<Cf, String> {
    Cf::parse(name).ok_or_else(|| "expected default, lock or write".to_owned())
}
