//! Groups the top-level commands by task in `atoll --help` (decision 0146).

use std::fmt::Write as _;

use clap::Command;

/// Maximum width of help text, in columns.
pub(crate) const WIDTH_MAX: usize = 110;

/// Headings and the names of their commands, in display order. A build may omit some commands.
const GROUPS: [(&str, &str); 9] = [
    ("Get started", "serve invite dev login logout"),
    ("Store objects", "bucket object import"),
    (
        "Store records",
        "put get list delete counter bounded-counter set map sorted-set flag expire persist \
         batch load export namespace",
    ),
    (
        "Follow changes and conflicts",
        "watch sink consumer conflicts handler",
    ),
    ("Monitor the cluster", "status health digest worker"),
    (
        "Manage the cluster",
        "region node link placement storage dns config upgrade",
    ),
    ("Secure the cluster", "key certs encryption kms audit erase"),
    ("Back up and repair", "backup verify scrub repair"),
    ("Tools", "bench wan completions man-pages"),
];

/// Replaces the list of commands in the help of `root` with one list per group.
pub(crate) fn grouped(root: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        // clap supports only one heading for subcommands, so each group is rendered separately.
        let members = names.split(' ').filter_map(|name| root.find_subcommand(name));
        let members = members
            .enumerate()
            .map(|(order, member)| member.clone().display_order(order));
        let mut group = Command::new(heading)
            .subcommands(members)
            .subcommand_help_heading(heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .max_term_width(WIDTH_MAX)
            .help_template("{all-args}");
        let _ = writeln!(template, "{}", group.render_help().ansi());
    }
    let style = *root.get_styles().get_header();
    let _ = write!(template, "{style}Options:{style:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}
