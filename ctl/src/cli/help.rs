//! The layout of `--help`: a summary, examples, the command's own options, and a pointer to the global ones.

use clap::Command;

use super::GLOBAL;

const TEMPLATE: &str = "\
{about}

{usage-heading} {usage}{after-help}

{all-args}

Run `conclavectl options` for the options that every command accepts.";

/// One command line each. A command without its own `after_help` shows the first few that start with its name.
const EXAMPLES: &str = include_str!("examples.txt");
const MAX_EXAMPLES: usize = 3;

/// The sections of the main help, each with its commands.
const GROUPS: [(&str, &str); 8] = [
    ("Everyday", "get put del watch follow lock locks handover timeline elect service cron status doctor"),
    ("Key", "tree history diff edit txn lease"),
    ("Coordination", "queue topic throttle flag ring shards transactions sagas"),
    ("Cluster", "member cluster endpoint move-leader alarm quota compaction defrag upgrade downgrade top check bench"),
    ("Access", "context auth user role"),
    ("Recovery", "revert backup snapshot recover debug"),
    ("Migration", "import export conversion mirror make-mirror zookeeper consul"),
    ("Other", "version completion man copy-self options"),
];

/// Lists the commands of the main help in sections, which clap cannot do.
pub(super) fn grouped(root: Command) -> Command {
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut sections = String::new();
    for (title, names) in GROUPS {
        sections += &format!("{title} Commands:\n");
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let summary = command.get_about().map(ToString::to_string).unwrap_or_default();
            sections += &format!("  {:width$}  {summary}\n", command.get_name());
        }
        sections += "\n";
    }
    sections += "Run `conclavectl help COMMAND` or `conclavectl COMMAND --help` for its options and examples.";
    root.help_template(TEMPLATE.replace("{all-args}\n", &sections))
}

pub(super) fn with_examples(root: Command) -> Command {
    root.mut_subcommands(|command| add_examples(command, ""))
}

fn add_examples(mut command: Command, parent: &str) -> Command {
    let path = format!("{parent}{} ", command.get_name());
    let examples = EXAMPLES.lines().filter(|line| line.starts_with(&path) || *line == path.trim_end());
    let examples: Vec<_> = examples.take(MAX_EXAMPLES).collect();
    if command.get_after_help().is_none() && !examples.is_empty() {
        command = command.after_help(format!("Examples:\n  conclavectl {}", examples.join("\n  conclavectl ")));
    }
    command.mut_subcommands(|below| add_examples(below, &path))
}

/// Hides the global options. Completions, manual pages and `options` use the tree without this.
pub(super) fn concise(command: Command) -> Command {
    let command = command.mut_args(|arg| if arg.get_help_heading() == Some(GLOBAL) { arg.hide(true) } else { arg });
    command.help_template(TEMPLATE).mut_subcommands(concise)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tree;

    fn check(command: &mut Command) {
        let help = command.render_long_help().to_string();
        assert!(!help.contains("--dial-timeout") && help.contains("conclavectl options"), "{help}");
        assert!(help.find("\n  conclavectl ").is_some_and(|example| Some(example) < help.find("--help")), "{help}");
        command.get_subcommands_mut().filter(|below| below.get_name() != "help").for_each(check);
    }

    #[test]
    fn help_shows_an_example_first_and_no_global_options() {
        let mut root = concise(tree());
        root.build();
        check(&mut root);
    }

    #[test]
    fn the_main_help_lists_every_command_once() {
        let help = grouped(concise(tree())).render_help().to_string();
        for command in tree().get_subcommands() {
            let name = command.get_name();
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "add {name} to GROUPS: {help}");
        }
    }

    #[test]
    fn examples_are_valid_command_lines() {
        let mut root = tree();
        for line in EXAMPLES.lines() {
            let parsed = root.try_get_matches_from_mut(["conclavectl"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }
}
