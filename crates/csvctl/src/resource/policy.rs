//! The policy of a resource: from arguments, and in words.

use crate::args::{Switch, duration_ms, duration_text};
use crate::output::{either, facts};
use csv_api_client::model::policy::{OrDefault, or_default, or_never};
use csv_api_client::model::{ResourcePolicy, ResourcePolicySpec, ResourceType};

/// RPOLICY of `csvctl resource add` and `set`. What is not given stays as it is.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Policy")]
pub(crate) struct PolicyArgs {
    /// Maximum number of restarts on the same node within the restart period before the resource counts as
    /// failed there; 0 for none.
    #[arg(long, value_name = "COUNT")]
    restart_threshold: Option<u32>,
    /// Period for --restart-threshold, such as 15m.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    restart_period: Option<u64>,
    /// Delay before a restart.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    restart_delay: Option<u64>,
    /// Delay before retrying after the resource has caused its group to fail.
    #[arg(long, value_name = "DURATION|never", value_parser = |text: &str| or_never(text, duration_ms))]
    retry_after: Option<u64>,
    /// Fail over the group when this resource fails. If off, the group becomes partially online instead.
    #[arg(long, value_name = "on|off")]
    affects_group: Option<Switch>,
    /// Interval between basic health checks. `default` uses the interval of the resource type.
    #[arg(long, value_name = "DURATION|default", value_parser = |text: &str| or_default(text, duration_ms))]
    looks_alive: Option<OrDefault<u64>>,
    /// Interval between thorough health checks. `default` uses the interval of the resource type.
    #[arg(long, value_name = "DURATION|default", value_parser = |text: &str| or_default(text, duration_ms))]
    is_alive: Option<OrDefault<u64>>,
    /// Timeout for going online or offline, measured from the last reported progress.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    pending_timeout: Option<u64>,
    /// Time after which a call to an entry point counts as hung and its resource host is killed.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    deadlock_timeout: Option<u64>,
    /// Run the resource in a separate resource host, so that it cannot affect others.
    #[arg(long, value_name = "on|off")]
    separate_monitor: Option<Switch>,
}

impl PolicyArgs {
    pub(crate) fn into_spec(self) -> ResourcePolicySpec {
        ResourcePolicySpec {
            restart_threshold: self.restart_threshold,
            restart_period_ms: self.restart_period,
            restart_delay_ms: self.restart_delay,
            retry_after_ms: self.retry_after,
            looks_alive_ms: self.looks_alive,
            is_alive_ms: self.is_alive,
            pending_timeout_ms: self.pending_timeout,
            deadlock_timeout_ms: self.deadlock_timeout,
            affects_group: self.affects_group.map(Switch::is_on),
            separate_monitor: self.separate_monitor.map(Switch::is_on),
        }
    }
}

/// The policy by the names of its options, each as the option takes it.
pub(crate) fn text(policy: &ResourcePolicy, kind: Option<&ResourceType>) -> String {
    let on_off = |on: bool| either(on, "on", "off");
    let interval = |set: Option<u64>, default: Option<u64>| match (set, default) {
        (Some(ms), _) => duration_text(ms),
        (None, Some(ms)) => format!("default ({})", duration_text(ms)),
        (None, None) => "default".to_owned(),
    };
    let retry = either(policy.retry_after_ms == 0, "never", &duration_text(policy.retry_after_ms));
    facts([
        ("restart-threshold", policy.restart_threshold.to_string()),
        ("restart-period", duration_text(policy.restart_period_ms)),
        ("restart-delay", duration_text(policy.restart_delay_ms)),
        ("retry-after", retry),
        ("affects-group", on_off(policy.affects_group)),
        ("looks-alive", interval(policy.looks_alive_ms, kind.map(|of| of.looks_alive_ms))),
        ("is-alive", interval(policy.is_alive_ms, kind.map(|of| of.is_alive_ms))),
        ("pending-timeout", duration_text(policy.pending_timeout_ms)),
        ("deadlock-timeout", duration_text(policy.deadlock_timeout_ms)),
        ("separate-monitor", on_off(policy.separate_monitor)),
    ])
}
