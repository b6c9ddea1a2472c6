//! `graven member`: shows and changes the membership of the cluster.

mod same_name;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::{Args, Subcommand};
use graven_net::client::{Client, MemberChange, MemberEntry, MemberList, MemberRole, NewMember, RequestError};
use graven_node::init::NewNode;
use graven_node::internals::{RunningRetention, SHARED_SETTINGS};
use graven_protocol::NodeValue;
use graven_protocol::inventory::{ChangeAllowingLoss, ForgetMachine};
use graven_protocol::zones::{AssignZone, ZONE, check_zone};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::status::text_of;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{self, note, print_done};
use crate::{Global, client_file, context};

/// Show and change the members of the cluster
#[derive(Debug, Args)]
pub(crate) struct Member {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the members with their ids, roles and addresses
    List,
    /// Add a running node as a learner, which receives the log and has no vote
    #[command(
        after_help = "Example:\n  graven init --join n4=10.0.0.4:5470 --dir cluster    creates its directory; copy it to its host\n  graven start --config n4/graven.toml                 there\n  graven member add n4 --address 10.0.0.4:5470\n  graven member promote n4"
    )]
    Add {
        /// The new node
        name: String,
        /// Its address for peers; clients use PORT+1
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
        /// The new node's zone, if its graven.toml names none
        #[arg(long, value_name = "NAME", value_parser = parse_zone)]
        zone: Option<String>,
    },
    /// Make a learner a voter, once it has caught up
    #[command(
        after_help = "Example: graven member promote n4\n\nWaits until the learner has the log, the snapshots and the archive. A learner without progress for the --timeout: exit 4, and nothing has changed."
    )]
    Promote {
        /// The learner
        name: String,
        #[command(flatten)]
        loss: Loss,
    },
    /// Remove a member
    #[command(
        after_help = "Example: graven member remove n1\n\nWaits until a majority of the remaining voters has the snapshots and the archive. Refused with exit 4 when they have no majority. Stop the node afterwards; its id is not used again."
    )]
    Remove {
        /// The member
        name: String,
        #[command(flatten)]
        loss: Loss,
    },
    /// Replace a member by a running new node
    #[command(
        after_help = "Example: graven member replace n1 n4 --address 10.0.0.4:5470\n\nThe new node is added as a learner, catches up, and becomes a voter in the same step in which the old one is removed. An interrupted replacement can be repeated.\n\nAfter a lost disk, both may have one name: `graven member replace n2 n2`, for a node from `graven init --join n2=.. --replace`. The old one must be down, and is removed first."
    )]
    Replace {
        /// The member to remove
        old: String,
        /// The new node
        new: String,
        /// The new node's address for peers; clients use PORT+1 [default: the member's]
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// The new node's zone, if its graven.toml names none
        #[arg(long, value_name = "NAME", value_parser = parse_zone)]
        zone: Option<String>,
        #[command(flatten)]
        loss: Loss,
    },
    /// Change a member's address, even if the member is down or has already moved
    #[command(
        after_help = "Example: graven member update n2 --address 10.0.0.9:5470\n\nThe other nodes and the clients then look for the member there. The node itself listens where [listen] in its graven.toml says: change that, and [advertise], and start it. Needs a majority of the voters."
    )]
    Update {
        /// The member
        name: String,
        /// Its new address for peers; clients use PORT+1
        #[arg(long, value_name = "HOST:PORT")]
        address: String,
    },
    /// Enable a new version's features at once; all members must already run that version
    #[command(
        after_help = "Example: graven member finish-upgrade\n\nWithout this command the cluster does so an hour after the last member was upgraded. From then on no member can go back to the older version. A member that was not upgraded, or has not been heard of: exit 4."
    )]
    FinishUpgrade,
    /// Give up the state of an embedded machine, once all members run `graven start`
    #[command(
        after_help = "Example: graven member forget-machine\n\nBackups and changes of voters then no longer need that state. No file is deleted. While a member runs a state machine: exit 4."
    )]
    ForgetMachine,
}

/// The `--allow-loss` option, shared by the commands that change the set of voters.
#[derive(Debug, Clone, Copy, Args)]
struct Loss {
    /// Do not wait for snapshots, state machine states and archive files that no running member
    /// has, or for a majority of voters with a state machine
    #[arg(long)]
    allow_loss: bool,
}

/// Interval between two requests for a promotion while the learner catches up.
const RETRY_EVERY: Duration = Duration::from_millis(100);
/// Maximum wait for a new node to report its id or its progress.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Member {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| {
            if matches!(self.action, Action::List | Action::FinishUpgrade | Action::ForgetMachine) {
                return self.execute(&client, global).await;
            }
            let before = match client.members().await {
                Err(error) if matches!(self.action, Action::Replace { .. }) => {
                    return Err(same_name::advise_without_leader(error.into()));
                }
                listed => listed?.members,
            };
            self.execute(&client, global).await?;
            // Ignore a failure to list the members, for example after a leader change: the
            // membership change is already committed.
            match client.members().await {
                Ok(after) => client_file::follow_members(&before, &after.members, global),
                Err(_) => Ok(()),
            }
        })
    }

    async fn execute(&self, client: &Client, global: &Global) -> CliResult {
        match &self.action {
            Action::List => {
                let members = client.members().await?;
                out::print_result(global, &members, || table(&members))
            }
            Action::Add { name, address, zone } => {
                maybe_assign_zone(client, name, address, zone.as_deref(), global).await?;
                let id = add(client, name, address, None, global).await?;
                // Look up the node's role (voter or learner), because the node may have been a
                // member already and kept its old role.
                let members = client.members().await?.members;
                let role = find(&members, name).map_or("learner", |member| role_name(member.role));
                let next = match role {
                    "learner" => format!("; `graven member promote {name}` makes it a voter"),
                    _ => String::new(),
                };
                let text = format!("{name} is a {role}, id {id}{next}");
                print_done(global, &json!({"name": name, "id": id, "role": role}), text)
            }
            Action::Promote { name, loss } => {
                when_caught_up(client, &MemberChange::Promote { name: name.clone() }, *loss, global).await?;
                print_done(global, &json!({"name": name, "role": "voter"}), format_args!("{name} is a voter"))
            }
            Action::Remove { name, loss } => {
                remove(client, name, *loss, global).await?;
                print_done(global, &json!({"name": name, "role": null}), format_args!("{name} is removed; stop it"))
            }
            Action::Replace { old, new, address, zone, loss } => {
                let address = &match address {
                    Some(address) => address.clone(),
                    None => default_address(client, old, new).await?,
                };
                maybe_assign_zone(client, new, address, zone.as_deref(), global).await?;
                let replaced = replace(client, old, new, address, *loss, global).await?;
                let role = if matches!(replaced, Replaced::Learner) { "learner" } else { "voter" };
                let text = match replaced {
                    Replaced::Learner => {
                        format!("the new {new} is a learner; `graven member promote {new}` makes it a voter")
                    }
                    Replaced::Now if old == new => format!("the new {new} is a voter"),
                    Replaced::Before if old == new => {
                        format!("nothing was changed: the {new} that answers is a voter already")
                    }
                    Replaced::Now => format!("{new} is a voter in the place of {old}; stop {old}"),
                    Replaced::Before => {
                        format!("nothing was changed: {new} is a voter already, and {old} is no member")
                    }
                };
                print_done(global, &json!({"old": old, "new": new, "role": role}), text)
            }
            Action::Update { name, address } => {
                let node = NewNode::at(name, address).map_err(Failure::usage)?;
                let peer_address = node.peer_address();
                let client_address = node.client_address();
                let text = format!("nodes now reach {name} at {peer_address}, and clients at {client_address}");
                let value = json!({"name": name, "peer_address": peer_address, "address": client_address});

                let members = client.members().await?.members;
                client.change_members(&MemberChange::Move { name: name.clone(), peer_address, client_address }).await?;
                note_swapped(&members, &node, global);
                print_done(global, &value, text)
            }
            Action::ForgetMachine => {
                client.run(&ForgetMachine).await?;
                print_done(global, &json!({"machine": false}), "the cluster needs no state of a machine")
            }
            Action::FinishUpgrade => {
                let level = client.finish_upgrade().await?;
                let text = format!("the cluster is at feature level {level}");
                print_done(global, &json!({"feature_level": level}), text)
            }
        }
    }
}

fn role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Learner => "learner",
        MemberRole::Voter => "voter",
        MemberRole::Joining => "joining",
        MemberRole::Leaving => "leaving",
        _ => "unknown",
    }
}

fn find<'a>(members: &'a [MemberEntry], name: &str) -> Option<&'a MemberEntry> {
    members.iter().find(|member| member.name == name)
}

fn table(members: &MemberList) -> String {
    let rows = members.members.iter().map(|member| {
        let id = member.id.to_string();
        let role = role_name(member.role);
        [&member.name, &id, role, &member.peer_address, &member.address].map(str::to_owned)
    });
    out::table(&["NAME", "ID", "ROLE", "PEERS", "CLIENTS"], 5.., rows)
}

/// Adds a node as a learner and returns its id. With `old`, the new node takes over the address of
/// the member `old`, which the new node is going to replace.
async fn add(client: &Client, name: &str, address: &str, old: Option<&str>, global: &Global) -> CliResult<u64> {
    let new = describe(&NewNode::at(name, address).map_err(Failure::usage)?, global).await?;
    let id = new.id;

    let change = match old {
        Some(old) => MemberChange::AddInPlace { old: old.to_owned(), new },
        None => MemberChange::Add(new),
    };
    client.change_members(&change).await?;
    Ok(id)
}

/// Fetches the id and the incarnation of a new node from the node itself. Its certificate proves
/// its cluster and name.
async fn describe(node: &NewNode, global: &Global) -> CliResult<NewMember> {
    let name = &node.name;
    let report = ask_new_node(node, global, async |client| client.node_report(name).await).await?;
    let unclear = || Failure::internal(format!("{name} does not report its id and incarnation; see its log"));
    let incarnation = report.status.incarnation.as_deref().and_then(|hex| u128::from_str_radix(hex, 16).ok());
    Ok(NewMember {
        id: report.status.id.ok_or_else(unclear)?,
        name: name.clone(),
        peer_address: node.peer_address(),
        client_address: node.client_address(),
        incarnation: incarnation.ok_or_else(unclear)?.to_le_bytes(),
    })
}

/// The address for peers at which `new` replaces `old`, if the command names none.
async fn default_address(client: &Client, old: &str, new: &str) -> CliResult<String> {
    let members = client.members().await?.members;
    if let Some(member) = find(&members, new).or(find(&members, old)) {
        return Ok(member.peer_address.clone());
    }

    // After an interruption neither may be a member, but the client's file still leads to the node.
    if client.nodes().iter().any(|node| node == new)
        && let Ok(report) = client.node_report(new).await
        && let Some(address) = report.status.peer_address
    {
        return Ok(address);
    }
    Err(Failure::usage(format!("no member is called {old}; name the new node's address with --address")))
}

/// Tells the user if `moved` took another member's address, in which case the two have swapped
/// addresses. `members` is the membership before the change.
fn note_swapped(members: &[MemberEntry], moved: &NewNode, global: &Global) {
    let other = members.iter().find(|other| other.name != moved.name && other.peer_address == moved.peer_address());
    if let Some(other) = other
        && let Some(moved) = find(members, &moved.name)
    {
        let name = &other.name;
        let address = &moved.peer_address;
        note(
            global,
            format_args!(
                "{name} had that address before, and has {address} from now on; `graven member update {name}` changes that"
            ),
        );
    }
}

fn parse_zone(text: &str) -> Result<String, String> {
    check_zone(text).map(|()| text.to_owned()).map_err(|why| format!("the zone {why}"))
}

/// Assigns `zone` to a node that is being added. An existing member keeps its zone, so that
/// repeating the command changes nothing.
async fn maybe_assign_zone(
    client: &Client,
    name: &str,
    address: &str,
    zone: Option<&str>,
    global: &Global,
) -> CliResult {
    let Some(zone) = zone else { return Ok(()) };
    let node = NewNode::at(name, address).map_err(Failure::usage)?;

    let is_member = find(&client.members().await?.members, name).is_some();
    if is_member {
        let values = ask_new_node(&node, global, async |client| client.node_values(name).await).await?;
        match values.status.into_iter().find(|(field, _)| field == ZONE) {
            Some((_, NodeValue::Text(current))) if current == zone => return Ok(()),
            Some((_, NodeValue::Text(current))) => {
                let next = "to change that, set `zone` in its graven.toml and restart it";
                let message = format!("{name} is a member already, and has the zone {current}, not {zone}; {next}");
                return Err(Failure::new(ErrorCode::Conflict, message));
            }
            _ => {}
        }
    }

    ask_new_node(&node, global, async |client| client.run_at(name, &AssignZone(zone.to_owned())).await).await?;
    if is_member {
        note(global, format_args!("{name} was a member without a zone, and now has the zone {zone}"));
    }
    Ok(())
}

/// Connects to a node that is not yet a member, and runs `ask` on that connection.
async fn ask_new_node<T>(
    node: &NewNode,
    global: &Global,
    ask: impl AsyncFnOnce(&Client) -> Result<T, RequestError>,
) -> CliResult<T> {
    let mut config = context::client_config(global)?;
    config.endpoints = BTreeMap::from([(node.name.clone(), node.client_address())]).into_iter().collect();
    context::resolve_endpoints(&config).await;
    config.timeout = config.timeout.min(REPORT_TIMEOUT);

    let answer = match Client::connect(config).await {
        Ok(client) => ask(&client).await.map_err(Failure::from),
        Err(error) => Err(error.into()),
    };
    answer.map_err(|failure| match failure {
        Failure::Error(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
            let name = &node.name;
            let peer = node.peer_address();
            let at = node.client_address();
            let next = format!(
                "create its directory with `graven init --join {name}={peer} --dir DIR`, with --replace for a member's name, and run `graven start` on its host first"
            );
            Failure::new(error.code, format!("node {name} does not answer at {at}: {}; {next}", error.message))
        }
        other => other,
    })
}

/// How many log entries and files a member still lacks. Ordered by `entries` first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Lag {
    entries: u64,
    files: u64,
}

/// Retries a change of voters until the new voters have caught up on the log, the snapshots and the
/// archive files. Fails if the lagging member neither reduces its lag nor receives any bytes for
/// `--timeout`.
async fn when_caught_up(client: &Client, change: &MemberChange, loss: Loss, global: &Global) -> CliResult {
    if let MemberChange::Promote { name } | MemberChange::Replace { new: name, .. } = change {
        warn_of_shorter_retention(client, name).await;
    }

    let mut min_lag = Lag { entries: u64::MAX, files: 0 };
    let mut received = BTreeMap::new();
    let mut told = BTreeSet::new();
    let mut last_progress = Instant::now();
    loop {
        let changed = if loss.allow_loss {
            client.run(&ChangeAllowingLoss(change.clone())).await
        } else {
            client.change_members(change).await
        };
        let Err(error) = changed else { return Ok(()) };
        let failure = Failure::from(error);
        let Failure::Error(error) = &failure else { return Err(failure) };
        let number = |name| error.details.get(name).and_then(Value::as_u64);

        // A member whose link is full of the files that it fetches may answer one heartbeat late.
        let is_waiting = !told.is_empty() && last_progress.elapsed() < global.timeout;
        if is_waiting && number("answering_voters").is_some() {
            tokio::time::sleep(RETRY_EVERY).await;
            continue;
        }

        let Some(entries) = number("behind_entries") else { return Err(failure) };
        let lag = Lag { entries, files: number("missing_files").unwrap_or(0) };
        let reason = match entries {
            0 => format!("waiting: {}", error.message),
            _ => format!("waiting until it has caught up; it lacks at most {entries} entries"),
        };
        // A reason is not repeated when only its numbers have changed.
        let member = error.details.get("member").and_then(Value::as_str);
        if told.insert((member.map(str::to_owned), reason.replace(|c: char| c.is_ascii_digit(), ""))) {
            note(global, format_args!("{reason}"));
        }

        if lag < min_lag {
            min_lag = lag;
            last_progress = Instant::now();
        }

        // Received bytes count as progress too. The lag may not shrink for a long time, because one
        // entry or file can be large, and clients keep appending.
        if let Some(member) = member
            && let Some(bytes) = bytes_received(client, member, lag).await
            && received.insert(member.to_owned(), bytes).is_some_and(|before| before != bytes)
        {
            last_progress = Instant::now();
        }

        if last_progress.elapsed() >= global.timeout {
            return Err(failure);
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Warns if the node `name` would keep less than another member. Once it leads, it deletes on all
/// nodes by its own settings. That is no reason to refuse, because the operator may want it.
async fn warn_of_shorter_retention(client: &Client, name: &str) {
    let mut own = RunningRetention::default();
    let mut others = RunningRetention::default();
    for node in client.status().await.nodes {
        let retention = if node.name == name { &mut own } else { &mut others };
        retention.add(text_of(&node, SHARED_SETTINGS).unwrap_or_default());
    }

    for setting in own.shorter_than(&others) {
        out::warn(format_args!(
            "{setting} of {name} keeps less than that of other members, and once {name} leads, it deletes by that on \
             all nodes; unless you want that, correct its graven.toml and restart it now"
        ));
    }
}

/// A counter of the bytes that `member` has received while catching up; `None` if the member does
/// not answer.
async fn bytes_received(client: &Client, member: &str, lag: Lag) -> Option<u64> {
    if !client.nodes().iter().any(|node| node == member) {
        // Querying the status makes the client learn the addresses of new members.
        client.status().await;
    }
    let values = tokio::time::timeout(REPORT_TIMEOUT, client.node_values(member)).await.ok()?.ok()?;

    // Log writes count as progress only if the member lacks no files, because new records do not
    // bring it closer to having those files.
    let counts = |name: &str| name == "fetched_bytes_total" || (name == "log_written_bytes_total" && lag.files == 0);
    let counters = values.metrics.iter().filter_map(|(name, value)| match value {
        NodeValue::Number(bytes) if counts(name) => Some(*bytes),
        _ => None,
    });
    Some(counters.sum())
}

async fn remove(client: &Client, name: &str, loss: Loss, global: &Global) -> CliResult {
    let was_member = client.members().await?.members.iter().any(|member| member.name == name);
    let Err(failure) = when_caught_up(client, &MemberChange::Remove { name: name.to_owned() }, loss, global).await
    else {
        return Ok(());
    };
    match failure {
        // The client retried the request after a change of leaders, but the first attempt had
        // already removed the member.
        Failure::Error(error) if was_member && error.details.contains_key("unknown_member") => Ok(()),
        failure => Err(failure),
    }
}

/// Whether this command replaced the member, or found that an earlier run had already replaced it.
enum Replaced {
    Now,
    Before,
    /// The old member had no vote, so its namesake has none either.
    Learner,
}

async fn replace(
    client: &Client,
    old: &str,
    new: &str,
    address: &str,
    loss: Loss,
    global: &Global,
) -> CliResult<Replaced> {
    let node = NewNode::at(new, address).map_err(Failure::usage)?;
    if old == new {
        return same_name::replace(client, &node, loss, global).await;
    }

    let at = node.peer_address();
    let members = client.members().await?.members;
    match (find(&members, old), find(&members, new)) {
        // The new node is already a member at this address: an earlier replacement was interrupted
        // or has completed. The leader refuses the request if neither is the case.
        (_, Some(known)) if known.peer_address == at => {}
        (_, Some(known)) => {
            let next = format!("`graven member update {new} --address {address}` changes that");
            let message = format!("{new} is a member already, at {} and not at {at}; {next}", known.peer_address);
            return Err(Failure::new(ErrorCode::Conflict, message));
        }
        (None, None) => {
            let known: Vec<String> = members.iter().map(|member| member.name.clone()).collect();
            return Err(context::unknown_node(old, &known));
        }
        (Some(leaving), None) if leaving.role == MemberRole::Learner => {
            let next = format!("`graven member add {new} --address {address}`, then `graven member remove {old}`");
            return Err(Failure::new(
                ErrorCode::Conflict,
                format!("{old} is a learner and has no vote to hand over; {next}"),
            ));
        }
        (Some(leaving), None) => {
            let is_in_place = leaving.peer_address == at;
            let id = add(client, new, address, is_in_place.then_some(old), global).await?;
            note(global, format_args!("{new} is a learner, id {id}"));
        }
    }

    let change = MemberChange::Replace { old: old.to_owned(), new: new.to_owned() };
    when_caught_up(client, &change, loss, global).await?;
    Ok(if find(&members, old).is_some() { Replaced::Now } else { Replaced::Before })
}
