//! Parses the command line, whose values may begin with a dash: `graven key put zone -05:00`.
//!
//! clap takes such a value for an option. A command line that clap refuses is therefore parsed
//! again with leading dashes allowed. A value that looks like an option, such as `--iff`, is still
//! refused, so that a misspelt option is never taken for a name.

use std::ffi::{OsStr, OsString};

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches, Parser};

use crate::{Cli, Command as Subcommand};

/// Parses the command line. `arguments[0]` is the program name.
///
/// # Errors
/// Invalid arguments, or a request for help or the version.
pub(crate) fn parse(arguments: &[OsString]) -> Result<Cli, clap::Error> {
    let cli = parse_values(arguments)?;
    let (program, usage) = match &cli.command {
        Subcommand::Lock(lock) => (lock.program(), "lock NAME"),
        Subcommand::Elect(elect) => (elect.program(), "elect NAME VALUE"),
        Subcommand::Key(key) => (key.program(), "key put KEY VALUE"),
        Subcommand::Work(work) => (work.program(), "work STREAM --cursor NAME"),
        _ => return Ok(cli),
    };
    if program.is_empty() || ends_with_escape(&arguments[..arguments.len() - program.len()]) {
        return Ok(cli);
    }

    let message = format!("an argument before `--` is missing, or `--` itself: graven {usage} -- COMMAND");
    Err(clap::Error::raw(ErrorKind::MissingRequiredArgument, message))
}

/// Whether the `arguments` before a program end with the `--` that begins it. Otherwise clap has
/// filled a missing argument with the program's first word, as in `graven lock -- nice ./job`. An
/// earlier `--` must have been written for a value that begins with a dash.
fn ends_with_escape(arguments: &[OsString]) -> bool {
    let Some((last, before)) = arguments.split_last() else { return false };
    let escaped = before.iter().position(|argument| argument == "--").map(|at| &before[at + 1..]);
    last == "--" && escaped.is_none_or(|values| values.is_empty() || values.iter().any(|value| is_dashed(value)))
}

fn parse_values(arguments: &[OsString]) -> Result<Cli, clap::Error> {
    let refused = match Cli::try_parse_from(arguments) {
        Ok(cli) => return Ok(cli),
        Err(refused) => refused,
    };

    use ErrorKind::{InvalidValue, MissingRequiredArgument, UnknownArgument};
    if !matches!(refused.kind(), InvalidValue | MissingRequiredArgument | UnknownArgument) {
        return Err(refused);
    }

    let mut forms = vec![Escape::BeginsCommand];
    // `--` has two possible meanings. Usually a program to run follows it, but in
    // `key put KEY -- VALUE` it only ends the options. Try to parse with each meaning.
    forms.extend(arguments.iter().any(|argument| argument == "--").then_some(Escape::EndsOptions));
    for escape in forms {
        match with_dashes(arguments, escape) {
            Ok(Some(cli)) => return Ok(cli),
            // The second parse, which allows leading dashes in values, found a value invalid. That
            // error is more precise than the error of the first parse.
            Err(error) if error.kind() == ErrorKind::ValueValidation => return Err(error),
            Ok(None) | Err(_) => {}
        }
    }
    Err(refused)
}

/// The meaning of `--` for a subcommand that can run another program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Escape {
    BeginsCommand,
    EndsOptions,
}

/// Parses the command line with leading dashes allowed in values. Returns `None` if no value begins
/// with a dash, or if a positional value looks like an option.
fn with_dashes(arguments: &[OsString], escape: Escape) -> Result<Option<Cli>, clap::Error> {
    let command = allow_dashes(Cli::command(), escape);
    let mut matches = command.clone().try_get_matches_from(arguments)?;

    let options: Vec<&OsString> = arguments.iter().take_while(|argument| *argument != "--").collect();
    let mut command = &command;
    let mut level = &matches;
    let mut has_dash = false;
    loop {
        for arg in command.get_arguments().filter(|arg| takes_value(arg)) {
            for value in values(level, arg).filter(|value| is_dashed(value)) {
                has_dash = true;
                if !options.contains(&&value.to_owned()) || !looks_like_option(value, command) {
                    continue;
                }
                let Some(option) = arg.get_long() else { return Ok(None) };
                let value = value.to_string_lossy();
                let message = format!("--{option} needs a value; if that is {value}, write --{option}={value}");
                return Err(clap::Error::raw(ErrorKind::ValueValidation, message));
            }
        }

        let Some((name, next)) = level.subcommand() else { break };
        let Some(found) = command.find_subcommand(name) else { return Ok(None) };
        command = found;
        level = next;
    }

    if !has_dash {
        return Ok(None);
    }
    Cli::from_arg_matches_mut(&mut matches).map(Some)
}

fn allow_dashes(command: Command, escape: Escape) -> Command {
    let needs_program = command.get_arguments().any(|arg| arg.is_last_set() && arg.is_required_set());
    let command = command.mut_args(|mut arg| {
        if arg.is_last_set() && escape == Escape::EndsOptions {
            return arg.last(false).trailing_var_arg(true);
        }
        // This subcommand runs a program, and in this parse no `--` marks where the program's name
        // begins. Make all positional arguments required, or clap could not tell an optional
        // argument from that name.
        if arg.is_positional() && needs_program && escape == Escape::EndsOptions {
            arg = arg.required(true);
        }

        // File names may not begin with a dash: the user can write ./-name instead.
        let is_file =
            arg.is_positional() && arg.get_value_parser().type_id() == std::any::TypeId::of::<std::path::PathBuf>();
        let is_single = takes_value(&arg) && !arg.is_last_set() && !arg.is_trailing_var_arg_set() && !is_file;
        if is_single { arg.allow_hyphen_values(true) } else { arg }
    });
    command.mut_subcommands(|command| allow_dashes(command, escape))
}

fn takes_value(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Set | ArgAction::Append)
}

fn values<'a>(matches: &'a ArgMatches, arg: &Arg) -> impl Iterator<Item = &'a OsStr> {
    let is_given = matches.try_contains_id(arg.get_id().as_str()).unwrap_or(false)
        && !arg.is_last_set()
        && !arg.is_trailing_var_arg_set();
    is_given.then(|| matches.get_raw(arg.get_id().as_str())).flatten().into_iter().flatten()
}

fn is_dashed(value: &OsStr) -> bool {
    value.as_encoded_bytes().starts_with(b"-") && value != "-"
}

/// Whether `value` begins with `--` or is one of the short options of `command`.
fn looks_like_option(value: &OsStr, command: &Command) -> bool {
    match value.as_encoded_bytes() {
        [b'-', b'-', ..] => true,
        [b'-', short] => command.get_arguments().any(|arg| arg.get_short() == Some(char::from(*short))),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<String, String> {
        let arguments: Vec<OsString> = std::iter::once("graven").chain(line.split(' ')).map(OsString::from).collect();
        parse(&arguments).map(|cli| format!("{:?}", cli.command)).map_err(|error| error.to_string())
    }

    #[test]
    fn text_that_begins_with_a_dash_is_a_value() {
        for (line, part) in [
            ("key put -q zone -05:00", r#"key: "zone", value: "-05:00""#),
            ("key put zone -1 --if 7", r#"value: "-1", revision: Some(7)"#),
            ("key put -- zone -05:00", r#"key: "zone", value: "-05:00""#),
            ("key put zone -- --x", r#"key: "zone", value: "--x""#),
            ("key put zone -1 -- ./serve -v", r#"command: ["./serve", "-v"]"#),
            ("key get -x", r#"key: "-x""#),
            ("cursor advance -x 7", r#"name: "-x", target: Offset(7)"#),
            ("stream create -1 --type -x", r#"name: "-1", content_type: "-x""#),
            ("lock -x -- ./serve -v", r#"name: "-x""#),
            ("lock -- --x -- ./serve -- -v", r#"name: "--x""#),
            ("elect zone -- --utc -- ./serve", r#"value: Some("--utc")"#),
            ("work --cursor c -- --x -- ./serve", r#"stream: Some("--x")"#),
            ("elect zone -5 -- ./serve", r#"value: Some("-5")"#),
            ("append --stream -5 /etc/hosts", r#"stream: Some("-5")"#),
            ("append --stream=--5 /etc/hosts", r#"stream: Some("--5")"#),
            ("read --stream -5 --from -3", r#"from: Last(3)"#),
        ] {
            let text = parsed(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(text.contains(part), "{line}: {text}");
        }
    }

    #[test]
    fn no_word_of_a_program_fills_a_missing_argument() {
        for line in [
            "lock -- nice ./job",
            "lock --ttl 3s -- ssh host -- job",
            "lock -- nice -- ./job",
            "lock nice ./job",
            "elect zone -- nice ./job",
            "elect -- nice -n 5 ./job",
            "key put -x -- nice ./job",
            "work --cursor -c -- nice ./job",
        ] {
            let error = parsed(line).expect_err(line);
            assert!(error.contains("-- COMMAND"), "{line}: {error}");
        }
    }

    #[test]
    fn a_misspelt_option_is_no_value() {
        for (line, part) in [
            ("key put zone --iff", "--iff"),
            ("key put zone -- ./serve", "<VALUE>"),
            ("stream drop --force", "--force"),
            ("elect zone --observ", "--observe"),
            ("read --stream --follow", "write --stream=--follow"),
            ("read --stream -f", "write --stream=-f"),
            ("cursor set zone -1", "invalid value '-1'"),
            ("lock --tll 3s job -- true", "--tll"),
            ("key put zone 1 --ttl 3s", "<COMMAND>"),
            ("work --cursor c -- true", "--topic"),
        ] {
            let error = parsed(line).expect_err(line);
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
