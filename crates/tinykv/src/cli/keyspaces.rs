//! `tinykv keyspaces`: lists and creates keyspaces, and changes their state and config.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use health::api::{Keyspace, KeyspacePage};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use types::{ApiMode, Code, KeyspaceState};

use super::{
    CliError, Format, Global,
    confirm::confirm,
    connection::{block_on, connect},
    output::{Align, escape, parse_assignment, table},
    pd::{self, Method},
};

/// The number of keyspaces to fetch per request, which bounds the size of a response.
const PAGE_SIZE: usize = 64;

/// Arguments for `tinykv keyspaces`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Keyspaces separate the keys of the applications that share a cluster. They need API mode \
         v2.\n\n\
         Examples:\n  tinykv keyspaces                      list all keyspaces\n  \
         tinykv keyspaces create orders        create the keyspace orders\n  \
         tinykv put --keyspace orders a 1      write a key to it"
)]
pub(super) struct KeyspacesArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all keyspaces.
    List,
    /// Show the ID, state and config of a keyspace.
    Show(Named),
    /// Create a keyspace.
    Create {
        /// Name of the keyspace: up to 1024 letters, digits, - or _.
        name: String,
        /// Config entries, which clients can read. gc_management_type=keyspace_level gives the
        /// keyspace its own GC safe point. default_key_mode=raw makes commands and the JSON API use
        /// raw keys by default.
        #[arg(value_name = "KEY=VALUE", value_parser = parse_assignment)]
        entries: Vec<(String, String)>,
        /// Keyspace ID, for keys that already exist under that ID [default: the next unused ID].
        #[arg(long)]
        id: Option<u32>,
    },
    /// Set or remove config entries of a keyspace.
    Update {
        /// Name of the keyspace.
        name: String,
        /// Config entries to set. An empty value removes the entry.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_assignment)]
        entries: Vec<(String, String)>,
    },
    /// Stop new clients from using a keyspace. Its keys are kept.
    Disable(Named),
    /// Let clients use a disabled keyspace again.
    Enable(Named),
    /// Permanently retire a disabled keyspace. Its keys are kept, so delete them beforehand.
    Archive {
        /// Name of the keyspace.
        name: String,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// Name of the keyspace.
    name: String,
}

/// Runs `tinykv keyspaces`, and prints the keyspaces that it has listed or changed.
pub(super) fn run(global: &Global, args: KeyspacesArgs) -> Result<(), CliError> {
    let action = args.action.unwrap_or(Action::List);
    if let Action::Archive { name, yes } = &action {
        confirm(*yes, &format!("Keyspace {name} can never be enabled again."))?;
    }

    let keyspaces = block_on(async {
        check_api_mode(global).await?;
        execute(global, action).await
    })?;
    Ok(io::stdout().lock().write_all(show(&keyspaces, global.output).as_bytes())?)
}

/// Rejects a cluster whose clients cannot use keyspaces, although its scheduler would store them.
async fn check_api_mode(global: &Global) -> Result<(), CliError> {
    let mode = connect(global).await?.cluster_state().await?.api_mode;
    if mode == ApiMode::V2 {
        return Ok(());
    }
    Err(CliError::new(Code::ApiVersionMismatch, format!("cannot use keyspaces in API mode {mode}"))
        .with_cause("Keyspaces need API mode v2, and a cluster's mode is fixed at creation.")
        .with_remedy("start a new cluster with --config storage.api=v2"))
}

async fn execute(global: &Global, action: Action) -> Result<Vec<Keyspace>, CliError> {
    let path_of = |name: &str| format!("keyspaces/{}", pd::path_segment(name));
    let set_state = |name: &str, state: KeyspaceState| {
        (Method::Put(json!({ "state": state.name() })), path_of(name) + "/state")
    };

    let (method, path) = match action {
        Action::List => return list(global).await,
        Action::Show(Named { name }) => (Method::Get, path_of(&name)),
        Action::Create { name, entries, id } => {
            let body = json!({ "name": name, "id": id, "config": Value::from_iter(entries) });
            let path = if id.is_some() { "keyspaces/id" } else { "keyspaces" };
            (Method::Post(body), path.to_owned())
        }
        Action::Update { name, entries } => {
            let changes =
                entries.into_iter().map(|(key, value)| (key, (!value.is_empty()).then_some(value)));
            let body = json!({ "config": Value::from_iter(changes) });
            (Method::Patch(body), path_of(&name) + "/config")
        }
        Action::Disable(Named { name }) => set_state(&name, KeyspaceState::Disabled),
        Action::Enable(Named { name }) => set_state(&name, KeyspaceState::Enabled),
        Action::Archive { name, .. } => set_state(&name, KeyspaceState::Archived),
    };
    Ok(vec![request(global, method, &path).await?])
}

async fn list(global: &Global) -> Result<Vec<Keyspace>, CliError> {
    let mut keyspaces = Vec::new();
    let mut token = String::new();
    loop {
        let path = format!("keyspaces?limit={PAGE_SIZE}&page_token={token}");
        let page: KeyspacePage = request(global, Method::Get, &path).await?;
        keyspaces.extend(page.keyspaces);
        if page.next_page_token.is_empty() {
            return Ok(keyspaces);
        }
        token = page.next_page_token;
    }
}

async fn request<T: DeserializeOwned>(
    global: &Global,
    method: Method,
    path: &str,
) -> Result<T, CliError> {
    let path = format!("/pd/api/v2/{path}");
    let response = pd::admin(global)?.request(method, &path).await.map_err(|error| {
        CliError::from(error)
            .with_remedy_if_invalid("run `tinykv keyspaces` to list the keyspaces, or add --help")
    })?;
    Ok(client::admin::decode(&path, response)?)
}

fn show(keyspaces: &[Keyspace], format: Format) -> String {
    let rows = keyspaces.iter().map(|Keyspace { id, name, state, config, .. }| {
        let entries: Vec<_> = config.iter().map(|(key, value)| format!("{key}={value}")).collect();
        vec![
            id.to_string(),
            name.clone(),
            state.to_lowercase(),
            escape(entries.join(",").as_bytes()),
        ]
    });

    match format {
        Format::Json => keyspaces.iter().map(json_line).collect(),
        Format::Plain => rows.map(|row| row.join("\t") + "\n").collect(),
        Format::Table => {
            table(&["ID", "NAME", "STATE", "CONFIG"].map(|name| (name, Align::Left)), rows)
        }
    }
}

fn json_line(keyspace: &Keyspace) -> String {
    let Keyspace { id, name, state, config, .. } = keyspace;
    format!("{}\n", json!({ "id": id, "name": name, "state": state, "config": config }))
}
