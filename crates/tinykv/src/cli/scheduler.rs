//! `tinykv scheduler`: lists and removes scheduler members, and shows or transfers the scheduler
//! leadership.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
};

use clap::{Args, Subcommand};
use client::{MemberInfo, admin::AdminClient};
use serde::{Deserialize, Serialize};
use serde_json::json;
use types::{Code, parse::address::host_port_with_tls};

use super::{
    CliError, Format, Global,
    connection::{block_on, connect},
    output::{Align, table},
    pd::{self, Method},
};

/// Arguments for `tinykv scheduler`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv scheduler                 list the members and their roles\n  tinykv \
         scheduler transfer        transfer leadership, e.g. before restarting the leader's \
         machine\n  tinykv scheduler remove 4001     remove a member that is lost or no longer \
         needed\n\n\
         The ROLE column is leader, follower or learner. A learner does not count towards the \
         quorum.\n\n\
         To add a member, start it with: tinykv start --roles scheduler --join HOST:PORT"
)]
pub(super) struct SchedulerArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the scheduler members and their roles.
    Members,
    /// Print the address of the scheduler leader.
    Leader,
    /// Transfer the scheduler's leadership to another member.
    Transfer {
        /// ID of the member that should become the leader [default: any eligible member].
        id: Option<u64>,
    },
    /// List the leader priorities, or set one. The healthy voter with the highest priority leads.
    Priority {
        /// ID of the member to change.
        #[arg(requires = "priority")]
        id: Option<u64>,
        /// New priority. Members start with 0.
        #[arg(allow_negative_numbers = true)]
        priority: Option<i32>,
    },
    /// Permanently remove a scheduler member. The member's process then exits.
    Remove {
        /// ID of the member to remove.
        id: u64,
    },
}

/// Runs `tinykv scheduler`. Performs the requested action, if any, and then prints the members or
/// the leader.
pub(super) fn run(global: &Global, args: SchedulerArgs) -> Result<(), CliError> {
    if let Some(Action::Priority { id, priority }) = args.action {
        let text = block_on(priorities(global, id.zip(priority)))?;
        return Ok(io::stdout().lock().write_all(text.as_bytes())?);
    }

    let wants_leader = matches!(args.action, Some(Action::Leader));
    let members = block_on(async {
        let client = connect(global).await?;
        client.require_tinykv()?;
        let result = match args.action {
            None | Some(Action::Members | Action::Leader | Action::Priority { .. }) => Ok(()),
            Some(Action::Transfer { id }) => client.transfer_leader(id).await,
            Some(Action::Remove { id }) => client.remove_member(id).await,
        };
        let remedy = "run `tinykv scheduler members` to list the members with their IDs and roles";
        result.map_err(|error| match error {
            client::Error::Timeout { .. } => CliError::from(error)
                .with_remedy("run `tinykv scheduler` to check that the members are reachable"),
            _ => CliError::from(error).with_remedy_if_invalid(remedy),
        })?;

        let members = client.members().await?;
        Ok(if wants_leader {
            Members { members, ..Members::default() }
        } else {
            let unreachable = client.unreachable_members(&members).await;
            let mut binaries = BTreeMap::new();
            for member in members.iter().filter(|member| !unreachable.contains_key(&member.id)) {
                binaries.insert(member.id, binary(&client.admin(), member).await);
            }
            Members { unreachable, binaries, members }
        })
    })?;

    let text = if wants_leader {
        show_leader(&members.members, global.output)
    } else {
        members.show(global.output)
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Sets the priority of a member if `change` is given, and formats all priorities.
async fn priorities(global: &Global, change: Option<(u64, i32)>) -> Result<String, CliError> {
    #[derive(Deserialize, Serialize)]
    struct Entry {
        #[serde(alias = "member_id")]
        id: u64,
        name: String,
        #[serde(default)]
        leader_priority: i32,
    }

    let response = pd::request(global, Method::Get, "members").await?;
    let mut members: Vec<Entry> = client::admin::decode("members", response["members"].clone())?;
    if let Some((id, priority)) = change {
        let member = members.iter_mut().find(|member| member.id == id).ok_or_else(|| {
            CliError::new(Code::InvalidRequest, format!("scheduler member {id} not found"))
                .with_remedy("run `tinykv scheduler members` to list the members with their IDs")
        })?;
        let path = format!("members/name/{}", pd::path_segment(&member.name));
        pd::request(global, Method::Post(json!({ "leader-priority": priority })), &path).await?;
        member.leader_priority = priority;
    }

    let row = |it: &Entry| vec![it.id.to_string(), it.name.clone(), it.leader_priority.to_string()];
    let columns = [("MEMBER", Align::Left), ("NAME", Align::Left), ("PRIORITY", Align::Right)];
    Ok(match global.output {
        Format::Json => format!("{}\n", json!({ "members": members })),
        Format::Plain => members.iter().map(|member| row(member).join("\t") + "\n").collect(),
        Format::Table => table(&columns, members.iter().map(row)),
    })
}

/// Asks a member for the name and version of its binary.
async fn binary(admin: &AdminClient, member: &MemberInfo) -> String {
    let status = admin.get_from(address(member), "/pd/api/v1/status").await;
    let status =
        status.inspect_err(|error| tracing::debug!(%error, "cannot read a member's status"));
    let status: serde_json::Value = status.unwrap_or_default().parse().unwrap_or_default();
    status["git_hash"].as_str().unwrap_or("unknown").to_owned()
}

fn address(member: &MemberInfo) -> &str {
    member.client_urls.first().map_or("", |url| host_port_with_tls(url).unwrap_or(url))
}

fn show_leader(members: &[MemberInfo], format: Format) -> String {
    let leader = members.iter().find(|member| member.is_leader);
    match format {
        Format::Json => format!("{}\n", json!({ "leader": leader.map(to_json) })),
        Format::Plain | Format::Table => match leader {
            Some(leader) => format!("{}\n", address(leader)),
            None => "no leader at the moment\n".to_owned(),
        },
    }
}

fn to_json(member: &MemberInfo) -> serde_json::Value {
    let address = address(member);
    json!({ "id": member.id, "name": member.name, "address": address, "leader": member.is_leader })
}

/// The scheduler members, with their reachability and binaries.
#[derive(Debug, Default)]
struct Members {
    members: Vec<MemberInfo>,
    /// The connection error for each member that this machine cannot reach, by member ID.
    unreachable: BTreeMap<u64, String>,
    /// The binary of each reachable member, by member ID.
    binaries: BTreeMap<u64, String>,
}

impl Members {
    fn role(&self, member: &MemberInfo) -> String {
        let role = match (member.is_leader, member.is_learner) {
            (true, _) => "leader",
            (false, false) => "follower",
            (false, true) => "learner",
        };

        match self.unreachable.get(&member.id) {
            Some(reason) => format!("{role}, unreachable: {reason}"),
            None => role.to_owned(),
        }
    }

    fn show(&self, format: Format) -> String {
        let row = |member: &MemberInfo| {
            let id = member.id.to_string();
            vec![id, member.name.clone(), address(member).to_owned(), self.role(member)]
        };

        match format {
            Format::Json => {
                let member_json = |member: &MemberInfo| {
                    let mut object = to_json(member);
                    object["voter"] = (!member.is_learner).into();
                    object["reachable"] = (!self.unreachable.contains_key(&member.id)).into();
                    object["binary"] = json!(self.binaries.get(&member.id));
                    object
                };
                let members: Vec<_> = self.members.iter().map(member_json).collect();
                format!("{}\n", json!({ "members": members }))
            }
            Format::Plain => {
                self.members.iter().map(|member| row(member).join("\t") + "\n").collect()
            }
            Format::Table => {
                let columns = [
                    ("MEMBER", Align::Left),
                    ("NAME", Align::Left),
                    ("ADDRESS", Align::Left),
                    ("ROLE", Align::Left),
                    ("VERSION", Align::Left),
                ];
                let rows = self.members.iter().map(|member| {
                    let mut row = row(member);
                    row.push(self.binaries.get(&member.id).map_or("-", String::as_str).to_owned());
                    row
                });
                table(&columns, rows)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_members_with_roles() {
        let member = |id: u64| {
            let mut member = MemberInfo::default();
            member.name = format!("tinykv-{id}");
            member.id = id;
            member.client_urls = vec![format!("http://10.0.0.{id}:2379")];
            member.is_leader = id == 2;
            member.is_learner = id == 3;
            member
        };
        let refused = "Connection refused".to_owned();
        let listed = Members {
            members: vec![member(1), member(2), member(3)],
            unreachable: BTreeMap::from([(1, refused)]),
            binaries: BTreeMap::from([(2, "tinykv-0.5.0".into()), (3, "tinykv-0.6.0".into())]),
        };
        insta::assert_snapshot!(listed.show(Format::Table), @r"
        MEMBER  NAME      ADDRESS        ROLE                                       VERSION
        1       tinykv-1  10.0.0.1:2379  follower, unreachable: Connection refused  -
        2       tinykv-2  10.0.0.2:2379  leader                                     tinykv-0.5.0
        3       tinykv-3  10.0.0.3:2379  learner                                    tinykv-0.6.0
        ");

        assert_eq!(
            listed.show(Format::Plain),
            "1\ttinykv-1\t10.0.0.1:2379\tfollower, unreachable: Connection refused\n\
             2\ttinykv-2\t10.0.0.2:2379\tleader\n\
             3\ttinykv-3\t10.0.0.3:2379\tlearner\n"
        );
        let json: serde_json::Value = serde_json::from_str(&listed.show(Format::Json)).unwrap();
        let first = json!({
            "id": 1, "name": "tinykv-1", "address": "10.0.0.1:2379",
            "leader": false, "voter": true, "reachable": false, "binary": null,
        });
        assert_eq!(json["members"][0], first);

        assert_eq!(show_leader(&listed.members, Format::Table), "10.0.0.2:2379\n");
        assert_eq!(show_leader(&listed.members[..1], Format::Json), "{\"leader\":null}\n");
    }
}
