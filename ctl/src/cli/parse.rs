//! Adapts clap to Go's flag syntax and etcdctl's error messages.

use std::{
    collections::BTreeMap,
    error::Error as _,
    ffi::{OsStr, OsString},
};

use clap::{
    Arg, ArgAction, ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser,
    builder::OsStr as ClapStr,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};

use super::{Cli, Globals, credentials, globals::FlagSource, help, revert, value};
use crate::failure::{Failure, code};

/// Environment variable prefixes, in order of precedence.
const PREFIXES: [&str; 2] = ["CONCLAVECTL_", "ETCDCTL_"];
/// Variables that have no flag. `watch`, `contexts`, `recover` and `own_host` read them.
const VARIABLES_WITHOUT_FLAG: [&str; 5] =
    ["WATCH_KEY", "WATCH_RANGE_END", "CONFIG", "LOST_CLUSTER_ID", "ADVERTISE_HOST"];
/// The commands whose last arguments are a program.
const PROGRAM_COMMANDS: [&str; 5] = ["lock", "cron", "queue work", "topic consume", "service register"];

/// The result of parsing a command line.
pub(crate) enum Read {
    Run(Box<Cli>),
    /// A help text.
    Show(String),
}

/// Parses the command line and environment. Warnings about the environment go to `warn`.
pub(crate) fn read(
    line: impl IntoIterator<Item = OsString>,
    environment: &[(OsString, OsString)],
    warn: &mut dyn FnMut(String),
) -> Result<Read, Failure> {
    let line: Vec<_> = line.into_iter().collect();
    let parse = |root| {
        let command = with_environment(root, environment);
        match_line(&command, &line).map(|matches| (command, matches))
    };
    // Only a help text or an error mentions commands that the line does not name.
    let parsed = parse(with_go_syntax(named_commands(&line))).or_else(|_| parse(help::grouped(help::concise(tree()))));
    let (command, mut matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return explain(&error),
    };
    revert::refuse_repeated_flags(&matches)?;
    let sources = flag_sources(&command, &matches, environment, warn);
    match Cli::from_arg_matches_mut(&mut matches) {
        Ok(mut cli) => {
            cli.globals.sources = sources;
            credentials::choose(&mut cli, lookup(environment, "USER").map(|(_, user)| user))?;
            if let super::Command::Service(super::Service::Register(instance)) = &mut cli.command {
                instance.resolve_check()?;
            }
            Ok(Read::Run(Box::new(cli)))
        }
        Err(error) => explain(&error),
    }
}

/// In `service register -- NAME ADDRESS`, the `--` only ends the flags, but clap takes the rest for a program. Such a
/// line lacks an argument, and is parsed again as one that has no program.
fn match_line(command: &Command, line: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let may_register = command.find_subcommand("service").is_some_and(Command::has_subcommands);
    match command.clone().try_get_matches_from(line) {
        Err(error) if may_register && error.kind() == ErrorKind::MissingRequiredArgument => command
            .clone()
            .mut_subcommand("service", |service| service.mut_subcommand("register", without_program))
            .try_get_matches_from(line)
            .map_err(|_| error),
        parsed => parsed,
    }
}

fn without_program(command: Command) -> Command {
    let reject = |_: &str| Err::<OsString, &'static str>("unexpected argument");
    command
        .mut_args(|argument| if argument.is_last_set() { argument.last(false).value_parser(reject) } else { argument })
}

/// All commands, with flags that behave like Go's.
pub(crate) fn tree() -> Command {
    help::with_examples(with_go_syntax(Cli::command()))
}

/// The global flags, and the commands that a word of `line` could select. clap copies those flags into every command,
/// which for all commands would take a third of a short run's time.
fn named_commands(line: &[OsString]) -> Command {
    let is_abbreviated = |name: &str| line.iter().any(|word| name.as_bytes().starts_with(word.as_encoded_bytes()));
    let is_named =
        |command: &Command| is_abbreviated(command.get_name()) || command.get_all_aliases().any(is_abbreviated);

    let mut all = Cli::command();
    let named = all.get_subcommands_mut().filter(|command| is_named(command)).map(std::mem::take);
    Globals::augment_args(Command::new("conclavectl"))
        .infer_subcommands(true)
        .subcommand_required(true)
        .subcommands(named)
}

/// Reads a line of an interactive command, which has no global flags.
pub(crate) fn read_line<T: Parser>(words: &[OsString]) -> Result<T, clap::Error> {
    let mut matches = with_go_syntax(T::command()).try_get_matches_from(words)?;
    T::from_arg_matches_mut(&mut matches)
}

fn with_go_syntax(command: Command) -> Command {
    command.mut_args(argument_with_go_syntax).mut_subcommands(with_go_syntax)
}

fn argument_with_go_syntax(argument: Arg) -> Arg {
    if argument.get_long().is_none() {
        return argument;
    }
    let id = argument.get_id().clone();
    // The last value of a repeated flag wins, except for lists.
    let argument = match argument.get_action() {
        ArgAction::Append => argument,
        _ => argument.overrides_with(id),
    };

    // A switch also accepts `--flag=false`, and any other flag a value that starts with a hyphen.
    match argument.get_action() {
        ArgAction::SetTrue => argument
            .action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value("false")
            .hide_default_value(true)
            .value_parser(value::boolean)
            .value_name("BOOL"),
        ArgAction::Set | ArgAction::Append => {
            let empty = argument.get_default_values().iter().any(|value| value.is_empty());
            argument.allow_hyphen_values(true).hide_default_value(empty)
        }
        _ => argument,
    }
}

/// Returns a flag's environment variable, without the prefix.
fn variable(flag: &str) -> String {
    flag.to_uppercase().replace('-', "_")
}

/// Returns the full name and the value of the first variable for `name` that is set and not empty.
fn lookup<'a>(environment: &'a [(OsString, OsString)], name: &str) -> Option<(String, &'a OsStr)> {
    PREFIXES.iter().find_map(|prefix| {
        let full = format!("{prefix}{name}");
        let found =
            environment.iter().find(|(variable, value)| variable.as_os_str() == full.as_str() && !value.is_empty());
        found.map(|(_, value)| (full, value.as_os_str()))
    })
}

/// Installs environment values as defaults, so that they are validated like flags.
fn with_environment(command: Command, environment: &[(OsString, OsString)]) -> Command {
    command.mut_args(|argument| {
        let name = argument.get_long().map(variable);
        let found = name.and_then(|name| lookup(environment, &name));
        let Some((_, value)) = found else { return argument };
        // Defaults live as long as the program.
        let value: &'static OsStr = Box::leak(value.to_owned().into_boxed_os_str());
        argument.default_value(ClapStr::from(value))
    })
}

/// Returns the source of each global flag that is set, and warns about unknown variables.
///
/// A flag overrides its variable. etcdctl rejects the pair, which would break every hint that names `--endpoints`.
fn flag_sources(
    command: &Command,
    matches: &ArgMatches,
    environment: &[(OsString, OsString)],
    warn: &mut dyn FnMut(String),
) -> BTreeMap<String, FlagSource> {
    let mut sources = BTreeMap::new();
    let flags: Vec<(String, &Arg)> =
        command.get_arguments().filter_map(|arg| Some((variable(arg.get_long()?), arg))).collect();
    for (name, argument) in &flags {
        let is_on_command_line = matches.value_source(argument.get_id().as_str()) == Some(ValueSource::CommandLine);
        let source = match lookup(environment, name) {
            _ if is_on_command_line => FlagSource::CommandLine,
            Some((variable, _)) if variable.starts_with("ETCDCTL_") => FlagSource::EtcdEnvironment,
            Some(_) => FlagSource::Environment,
            None => continue,
        };
        sources.insert(argument.get_long().unwrap_or_default().to_owned(), source);
    }

    for (variable, _) in environment {
        let Some(full) = variable.to_str() else { continue };
        let Some(name) = PREFIXES.iter().find_map(|prefix| full.strip_prefix(prefix)) else { continue };
        if !VARIABLES_WITHOUT_FLAG.contains(&name) && !flags.iter().any(|(known, _)| known == name) {
            warn(format!("unrecognized environment variable {full}"));
        }
    }
    sources
}

/// Commands that a user may guess after a mistake.
const WORDS_FOR_REVERT: [&str; 4] = ["undo", "restore", "undelete", "rollback"];

/// Translates a clap error to etcdctl's message and exit code. clap also reports a request for help as an error.
fn explain(error: &clap::Error) -> Result<Read, Failure> {
    let text = |kind| error.get(kind).map(|value| value.to_string()).unwrap_or_default();
    let failure = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            return Ok(Read::Show(error.render().to_string()));
        }
        ErrorKind::InvalidSubcommand => {
            let name = text(ContextKind::InvalidSubcommand);
            Failure::new(code::ERROR, format!("unknown command {name:?} for \"conclavectl\""))
        }
        ErrorKind::UnknownArgument => Failure::new(code::ERROR, unknown(&text(ContextKind::InvalidArg))),
        ErrorKind::ValueValidation => {
            let flag = flag_name(&text(ContextKind::InvalidArg));
            let value = text(ContextKind::InvalidValue);
            let reason = error.source().map(ToString::to_string).unwrap_or_default();
            Failure::new(code::ERROR, format!("invalid argument {value:?} for {flag:?} flag: {reason}"))
        }
        ErrorKind::InvalidValue if !text(ContextKind::InvalidValue).is_empty() => {
            let flag = flag_name(&text(ContextKind::InvalidArg));
            let value = text(ContextKind::InvalidValue);
            let choices = text(ContextKind::ValidValue);
            Failure::new(code::ERROR, format!("invalid argument {value:?} for {flag:?}: choose from {choices}"))
        }
        ErrorKind::InvalidValue | ErrorKind::WrongNumberOfValues | ErrorKind::TooFewValues | ErrorKind::NoEquals => {
            let flag = flag_name(&text(ContextKind::InvalidArg));
            Failure::new(code::ERROR, format!("flag needs an argument: {flag}"))
        }
        _ => {
            // The first paragraph lists missing or conflicting arguments on lines of their own.
            let rendered = error.render().to_string();
            let lines: Vec<_> = rendered.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
            Failure::new(code::ERROR, lines.join(" ").trim_start_matches("error: "))
        }
    };

    let similar = [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg].map(text).concat();
    let failure = if WORDS_FOR_REVERT.contains(&text(ContextKind::InvalidSubcommand).as_str()) {
        failure.hint(
            "`conclavectl revert` returns a key or a prefix to an earlier state while the cluster runs. \
             `conclavectl backup restore` and `conclavectl snapshot restore` create a new cluster.",
        )
    } else if similar.is_empty() {
        failure
    } else {
        failure.hint(format!("Did you mean `{similar}`?"))
    };
    let usage = text(ContextKind::Usage);
    let takes_program = PROGRAM_COMMANDS.iter().any(|command| usage.contains(&format!(" {command} ")));
    let failure = if takes_program && error.kind() == ErrorKind::UnknownArgument {
        failure.hint("Put `--` before the program, so that its arguments are not read as those of this command.")
    } else {
        failure
    };
    Err(failure.hint("Run `conclavectl help` to list the commands, or `conclavectl help COMMAND` for details."))
}

fn unknown(argument: &str) -> String {
    if argument.starts_with("--") {
        format!("unknown flag: {}", argument.split('=').next().unwrap_or_default())
    } else if let Some(letter) = argument.strip_prefix('-').and_then(|rest| rest.chars().next()) {
        format!("unknown shorthand flag: {letter:?} in {argument}")
    } else {
        format!("unexpected argument {argument:?}")
    }
}

/// Extracts `--limit` from `--limit <LIMIT>`.
fn flag_name(argument: &str) -> String {
    argument.split([' ', '[', '=']).next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;
    use crate::cli::{Command as CliCommand, Context, TxnLine, TxnRequest, consul::Consul};

    fn words(line: &str) -> Vec<OsString> {
        line.split_whitespace().map(OsString::from).collect()
    }

    fn cli(line: &str) -> Result<Cli, Failure> {
        cli_in(line, &[])
    }

    fn cli_in(line: &str, environment: &[(&str, &str)]) -> Result<Cli, Failure> {
        let environment: Vec<_> = environment.iter().map(|(a, b)| (OsString::from(a), OsString::from(b))).collect();
        match read(words(&format!("conclavectl {line}")), &environment, &mut |_| {})? {
            Read::Run(cli) => Ok(*cli),
            Read::Show(text) => panic!("help: {text}"),
        }
    }

    fn rejected(line: &str) -> (i32, String) {
        let failure = cli(line).unwrap_err();
        (failure.code, failure.text().to_owned())
    }

    #[test]
    fn the_command_tree_is_valid() {
        tree().debug_assert();
    }

    #[test]
    fn a_line_parses_alike_among_its_named_commands_and_among_all() {
        let abbreviated = ["l job", "lo job", "h key", "--endpoints=a:1 mem l", "t", "re", "get get", "--debug", ""];
        for line in include_str!("examples.txt").lines().chain(abbreviated) {
            let line = words(&format!("conclavectl {line}"));
            let [named, all] = [with_go_syntax(named_commands(&line)), tree()].map(|root| {
                let matches = match_line(&root, &line).ok()?;
                Some(format!("{:?}", Cli::from_arg_matches(&matches).unwrap()))
            });
            assert_eq!(named, all, "{line:?}");
        }
    }

    #[test]
    fn flags_may_appear_anywhere_and_the_last_wins() {
        let cli =
            cli("get --prefix a --limit=3 --limit -7 -w json --endpoints=a:1 --endpoints b:2,c:3 --keys-only=false")
                .unwrap();
        let CliCommand::Get(get) = &cli.command else { panic!("{cli:?}") };
        assert_eq!((get.limit, get.prefix, get.keys_only), (-7, true, false));
        assert_eq!((cli.globals.write_out.as_str(), cli.globals.endpoints.len()), ("json", 3));
        assert_eq!(get.args, ["a"]);
    }

    #[test]
    fn a_dash_after_the_separator_is_a_value() {
        let cli = cli("put key -- -5").unwrap();
        let CliCommand::Put(put) = &cli.command else { panic!("{cli:?}") };
        assert_eq!(put.args, ["key", "-5"]);
    }

    #[test]
    fn watch_separates_its_command_from_its_keys() {
        let cli = cli("watch a b --rev 1 -- echo --prefix x").unwrap();
        let CliCommand::Watch(watch) = &cli.command else { panic!("{cli:?}") };
        assert_eq!((watch.args.len(), watch.prefix, watch.rev), (2, false, 1));
        assert_eq!(watch.exec, ["echo", "--prefix", "x"]);
    }

    #[test]
    fn parse_errors_match_etcdctl() {
        assert_eq!(rejected("get a --foo"), (1, "unknown flag: --foo".into()));
        assert_eq!(rejected("get a -x"), (1, "unknown shorthand flag: 'x' in -x".into()));
        assert_eq!(rejected("geet a").0, 1);
        let limit = "invalid argument \"x\" for \"--limit\" flag: strconv.ParseInt: parsing \"x\": invalid syntax";
        assert_eq!(rejected("get a --limit=x"), (1, limit.into()));
        assert_eq!(rejected("get a --limit"), (1, "flag needs an argument: --limit".into()));
        let wait = "invalid argument \"x\" for \"--command-timeout\" flag: time: invalid duration \"x\"";
        assert_eq!(rejected("get a --command-timeout=x"), (1, wait.into()));
    }

    #[test]
    fn a_program_without_the_separator_gets_a_hint() {
        for line in [
            "lock x ls -l",
            "lock x --ttl=5 ls --all",
            "cron c @daily ls",
            "queue work q ls",
            "topic consume t g ls",
            "service register s a:1 ls",
        ] {
            let failure = cli(line).unwrap_err().to_string();
            assert!(failure.contains("Put `--` before the program"), "{line}: {failure}");
        }
        assert!(!cli("get a -l").unwrap_err().to_string().contains("program"));
    }

    #[test]
    fn cron_takes_a_schedule_and_a_program_or_neither() {
        assert!(cli("cron c").is_ok() && cli("cron c @daily --ttl=30s -- ls").is_ok());
        assert!(cli("cron c @daily").is_err() && cli("cron c -- ls").is_err());
    }

    #[test]
    fn errors_name_missing_arguments_and_valid_choices() {
        for (line, expected) in [
            ("conversion abandon", "not provided: --data-dir"),
            ("queue status", "not provided: <"),
            ("conversion check --data-dir=d --v2-deprecation=yes", "choose from write-only-drop-data"),
        ] {
            let (_, text) = rejected(line);
            assert!(text.contains(expected) && !text.contains("Usage"), "{line}: {text}");
        }
    }

    #[test]
    fn environment_variables_set_flags() {
        let set = [("ETCDCTL_ENDPOINTS", "a:1"), ("ETCDCTL_WRITE_OUT", "json"), ("CONCLAVECTL_WRITE_OUT", "table")];
        let cli = cli_in("get a", &set).unwrap();
        assert_eq!((cli.globals.endpoints[0].as_str(), cli.globals.write_out.as_str()), ("a:1", "table"));
        for line in ["get a --endpoints=b:2", "--endpoints=b:2 get a", "member --endpoints=b:2 list"] {
            let cli = cli_in(line, &set).unwrap();
            assert_eq!(cli.globals.endpoints, ["b:2"], "{line}");
            assert_eq!(cli.globals.sources["endpoints"], FlagSource::CommandLine, "{line}");
        }
        assert!(cli_in("get a", &[("ETCDCTL_HEX", "perhaps")]).is_err());
        assert!(cli_in("get a", &[("ETCDCTL_HEX", "true")]).unwrap().globals.hex);
    }

    #[test]
    fn overriding_the_exported_user_drops_the_exported_password() {
        for prefix in PREFIXES {
            let user = format!("{prefix}USER");
            let password = format!("{prefix}PASSWORD");
            let both = [(user.as_str(), "alice"), (password.as_str(), "exported")];
            let password_only = &both[1..];
            for (line, environment, expected) in [
                ("get a", &both[..], ("alice", "exported")),
                ("get a --user root:secret", &both[..], ("root:secret", "")),
                ("get a --user alice", &both[..], ("alice", "exported")),
                ("--user root get a", &both[..], ("root", "")),
                ("get a --user root --password typed", &both[..], ("root", "typed")),
                ("get a --password typed", &both[..], ("alice", "typed")),
                ("get a --user root", password_only, ("root", "exported")),
            ] {
                let globals = cli_in(line, environment).unwrap().globals;
                assert_eq!((globals.user.as_str(), globals.password.as_str()), expected, "{prefix} {line}");
            }
        }
    }

    #[test]
    fn credentials_on_the_command_line_override_exported_files() {
        let token = [("CONCLAVECTL_TOKEN_FILE", "t")];
        let password = [("CONCLAVECTL_USER", "alice"), ("CONCLAVECTL_PASSWORD_FILE", "p")];
        let plain = [("CONCLAVECTL_PASSWORD", "exported"), ("CONCLAVECTL_AUTH_JWT_TOKEN", "exported")];
        for (line, environment, expected) in [
            ("get a", &token[..], ["t", "", "", ""]),
            ("get a --user=root", &token, ["", "", "", ""]),
            ("get a --token-file=", &token, ["", "", "", ""]),
            ("get a", &password, ["", "p", "", ""]),
            ("get a --user=root", &password, ["", "", "", ""]),
            ("get a --password-file=p", &plain[..1], ["", "p", "", ""]),
            ("get a --token-file=t", &plain[1..], ["t", "", "", ""]),
        ] {
            let globals = cli_in(line, environment).unwrap().globals;
            let chosen = [globals.token_file, globals.password_file, globals.password, globals.auth_jwt_token];
            assert_eq!(chosen, expected, "{line}");
        }
        assert!(rejected("get a --token-file=t --user=root").1.contains("only one"));
        assert!(rejected("get a --password-file=p --password=typed").1.contains("only one"));
    }

    #[test]
    fn commands_keep_their_own_file_flags() {
        let exported = [("CONCLAVECTL_TOKEN_FILE", "exported"), ("CONCLAVECTL_PASSWORD_FILE", "exported")];
        for (line, own) in [
            ("consul agent d --to=m:1 --token-file=own --user=root:pw", Some("own")),
            ("consul agent d --to=m:1", None),
            ("context set c --password-file=own", Some("own")),
            ("context set c --password-file=", Some("")),
            ("context set c --user=alice", None),
        ] {
            let Cli { globals, command } = cli_in(line, &exported).unwrap();
            let found = match command {
                CliCommand::Consul(Consul::Agent(agent)) => agent.token_file,
                CliCommand::Context(Context::Set { password_file, .. }) => password_file,
                other => panic!("{other:?}"),
            };
            assert_eq!(found.as_deref(), own, "{line}");
            assert!(globals.token_file != "own" && globals.password_file != "own", "{line}");
        }
    }

    #[test]
    fn transaction_lines_accept_the_same_flags() {
        let line: TxnLine = read_line(&words("put a b --lease=7b --prev-kv")).unwrap();
        let TxnRequest::Put(put) = line.request else { panic!() };
        assert!(put.prev_kv && put.lease == "7b");
        assert!(read_line::<TxnLine>(&words("watch a")).is_err());
    }

    /// (command, its flags), of etcdctl 3.7.5.
    const OF_ETCDCTL: &[(&str, &str)] = &[
        (
            "",
            "endpoints debug write-out hex dial-timeout command-timeout keepalive-time keepalive-timeout \
             max-request-bytes max-recv-bytes insecure-transport insecure-discovery insecure-skip-tls-verify cert key \
             cacert auth-jwt-token user password discovery-srv discovery-srv-name",
        ),
        (
            "get",
            "consistency order sort-by limit prefix from-key rev keys-only count-only print-value-only \
             min-create-rev max-create-rev min-mod-rev max-mod-rev stream",
        ),
        ("put", "lease prev-kv ignore-value ignore-lease"),
        ("del", "prefix prev-kv from-key range"),
        ("txn", "interactive"),
        ("watch", "interactive prefix rev prev-kv progress-notify"),
        ("compaction", "physical"),
        ("lease timetolive", "keys"),
        ("lease keep-alive", "once"),
        ("endpoint hashkv", "rev"),
        ("endpoint", "cluster"),
        ("member add", "peer-urls learner"),
        ("member update", "peer-urls"),
        ("member list", "consistency"),
        ("defrag", "cluster"),
        ("lock", "ttl"),
        ("elect", "listen"),
        ("user add", "interactive new-user-password no-password"),
        ("user get", "detail"),
        ("user passwd", "interactive"),
        ("role grant-permission", "prefix from-key"),
        ("role revoke-permission", "prefix from-key"),
    ];

    #[test]
    fn every_etcdctl_flag_exists() {
        let tree = tree();
        for (path, flags) in OF_ETCDCTL {
            let command = path.split_whitespace().fold(&tree, |at, name| at.find_subcommand(name).expect(name));
            for flag in flags.split_whitespace() {
                assert!(command.get_arguments().any(|arg| arg.get_long() == Some(flag)), "{path} --{flag}");
            }
        }
    }
}
