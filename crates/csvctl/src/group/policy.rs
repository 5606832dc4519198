//! The policy of a group: from arguments, and in words.

use crate::args::{Names, Switch, duration_ms, duration_text, names as name_list};
use crate::output::{dash, either, facts};
use clap::ValueEnum;
use csv_api_client::model::policy::{
    AntiAffinity, Failback, OrDefault, count_or_default, failback, or_default, priority, priority_word,
};
use csv_api_client::model::{Group, GroupSpec, MoveHow};
use csv_types::input::keyword;

/// How virtual machines go to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Live migration, without noticeable downtime.
    Live,
    /// Save to a file and resume on the destination.
    Quick,
    /// Shut down and start on the destination.
    Shutdown,
}

/// POLICY of `csvctl group add` and `set`, and of `csvctl vm add`. What is not given stays as it is.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Policy")]
pub(crate) struct PolicyArgs {
    /// Preferred owners, best first; other nodes remain eligible. '' for none.
    #[arg(long, value_name = "NODE,...", value_parser = name_list)]
    pub(crate) preferred: Option<Names>,
    /// After a restart of the whole cluster, start the group on its last owner.
    #[arg(long, value_name = "on|off")]
    persistent: Option<Switch>,
    /// Start priority: high (3000), medium (2000), low (1000) or any number up to 10000. With no-auto-start
    /// (0), the group is not started automatically after its node fails.
    #[arg(long, value_name = "PRIORITY", value_parser = priority)]
    priority: Option<u32>,
    /// Groups that must be online before this one starts. '' for none.
    #[arg(long, value_name = "GROUP,...", value_parser = name_list)]
    start_after: Option<Names>,
    /// Wait this long after those groups have come online, such as 30s.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    start_after_delay: Option<u64>,
    /// Wait until the guest agents of their VMs respond, but at most this long, such as 10min. 0s does not wait.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    start_after_agent: Option<u64>,
    /// Maximum number of failovers within the failover period; the next failure leaves the group failed.
    /// `default` is the number of nodes minus one.
    #[arg(long, value_name = "COUNT|default", value_parser = count_or_default)]
    failover_threshold: Option<OrDefault<u32>>,
    /// Period for --failover-threshold, such as 6h.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    failover_period: Option<u64>,
    /// How long VMs wait for a lost node to return before they restart elsewhere. `default` is the cluster's vm_restart_delay_ms.
    #[arg(long, value_name = "DURATION|default", value_parser = |text: &str| or_default(text, duration_ms))]
    vm_restart_delay: Option<OrDefault<u64>>,
    /// When to fail back to the most preferred owner that the group had to leave: never, at-once, or within a
    /// daily time window.
    #[arg(long, value_name = "never|at-once|HH:MM-HH:MM", value_parser = failback)]
    failback: Option<Failback>,
    /// Avoid nodes that run a group of the same class; with :hard, stay offline rather than share a node. ''
    /// for none.
    #[arg(long, value_name = "CLASS[:hard],...", value_parser = anti_affinity)]
    anti_affinity: Option<Classes>,
    /// How virtual machines move during a drain or failback.
    #[arg(long, value_name = "KIND")]
    move_kind: Option<Kind>,
}

/// Classes of anti-affinity.
#[derive(Debug, Clone, PartialEq)]
struct Classes(Vec<AntiAffinity>);

impl PolicyArgs {
    pub(crate) fn into_spec(self) -> GroupSpec {
        GroupSpec {
            preferred: self.preferred.map(|names| names.0),
            persistent: self.persistent.map(Switch::is_on),
            priority: self.priority,
            start_after: self.start_after.map(|names| names.0),
            start_after_delay_ms: self.start_after_delay,
            start_after_agent_ms: self.start_after_agent,
            failover_threshold: self.failover_threshold,
            failover_period_ms: self.failover_period,
            vm_restart_delay_ms: self.vm_restart_delay,
            failback: self.failback,
            anti_affinity: self.anti_affinity.map(|classes| classes.0),
            move_kind: self.move_kind.map(|kind| match kind {
                Kind::Live => MoveHow::Live,
                Kind::Quick => MoveHow::Quick,
                Kind::Shutdown => MoveHow::Shutdown,
            }),
            ..GroupSpec::default()
        }
    }
}

fn anti_affinity(text: &str) -> Result<Classes, String> {
    let class = |text: String| match text.split_once(':') {
        None => Ok(AntiAffinity { class: text, hard: false }),
        Some((class, how)) if keyword(how) == "hard" => {
            Ok(AntiAffinity { class: class.to_owned(), hard: true })
        }
        Some((class, how)) if keyword(how) == "soft" => {
            Ok(AntiAffinity { class: class.to_owned(), hard: false })
        }
        Some((_, other)) => Err(format!("expected hard or soft after the colon, not \"{other}\"")),
    };
    name_list(text)?.0.into_iter().map(class).collect::<Result<_, _>>().map(Classes)
}

fn classes_word(classes: &[AntiAffinity]) -> String {
    let word = |class: &AntiAffinity| format!("{}{}", class.class, if class.hard { ":hard" } else { "" });
    dash(classes.iter().map(word).collect::<Vec<_>>().join(","))
}

/// The policy by the names of its options, each as the option takes it.
pub(super) fn text(Group { policy, failovers_allowed, .. }: &Group) -> String {
    let default = || format!("default ({failovers_allowed})");
    facts([
        ("preferred", dash(policy.preferred.join(","))),
        ("persistent", either(policy.persistent, "on", "off")),
        ("priority", priority_word(policy.priority)),
        ("start-after", dash(policy.start_after.join(","))),
        ("start-after-delay", duration_text(policy.start_after_delay_ms)),
        ("start-after-agent", duration_text(policy.start_after_agent_ms)),
        ("failover-threshold", policy.failover_threshold.map_or_else(default, |count| count.to_string())),
        ("failover-period", duration_text(policy.failover_period_ms)),
        ("vm-restart-delay", policy.vm_restart_delay_ms.map_or_else(|| "default".to_owned(), duration_text)),
        ("failback", policy.failback.into()),
        ("anti-affinity", classes_word(&policy.anti_affinity)),
        ("move-kind", csv_api_client::text::word(policy.move_kind)),
    ])
}
