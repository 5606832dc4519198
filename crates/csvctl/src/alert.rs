//! `csvctl alert` (docs/monitoring.md).

use crate::api::Api;
use crate::args::secret;
use crate::output;
use csv_api_client::model::{Cluster, Mail, Notifications, Patch};
use csv_api_client::text::word;
use csv_types::input::Unit;
use serde_json::json;

const PATH: &str = "/v1/notifications";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AlertCommand {
    /// List the active alerts, most severe first.
    List,
    /// Change the notification targets that you name. Without options, show the current targets.
    Notify(NotifyArgs),
    /// Send a test notification to all targets.
    Test,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("way").multiple(true))]
pub(crate) struct NotifyArgs {
    /// Post JSON to this URL; `-` reads it from standard input.
    #[arg(long, value_name = "URL", group = "way")]
    webhook: Option<String>,
    /// Send mail through `smtp://HOST` or `smtps://USER:PASSWORD@HOST`; `-` reads the URL from standard
    /// input.
    #[arg(long, value_name = "URL", requires_all = ["from", "to"], group = "way")]
    smtp: Option<String>,
    /// Sender address of the mail.
    #[arg(long, value_name = "ADDRESS", requires = "smtp")]
    from: Option<String>,
    /// Recipient addresses of the mail.
    #[arg(long, value_name = "ADDRESS", requires = "smtp", num_args = 1..)]
    to: Vec<String>,
    /// Seconds that a volume may use redirected I/O before a notification is sent [default: 300].
    #[arg(long, group = "way", value_parser = Unit::Seconds.parser::<u32>())]
    redirected_after_s: Option<u32>,
    /// Remove this target.
    #[arg(long, value_name = "TARGET", group = "way", value_parser = ["mail", "webhook"])]
    unset: Option<String>,
    /// Turn off all notifications.
    #[arg(long, conflicts_with = "way")]
    nobody: bool,
}

pub(crate) fn run(command: AlertCommand, api: &Api) -> anyhow::Result<()> {
    match command {
        AlertCommand::List => {
            let Cluster { alerts, .. } = api.get("/v1/cluster")?;
            api.print(alerts, ["SEVERITY", "DESCRIPTION", "ACTION"], |alert| {
                [word(alert.severity), alert.text, alert.next]
            })?;
        }
        AlertCommand::Notify(NotifyArgs {
            webhook: None,
            smtp: None,
            redirected_after_s: None,
            unset: None,
            nobody: false,
            ..
        }) => {
            println!("{}", serde_json::to_string_pretty(&api.get::<Notifications>(PATH)?)?);
        }
        AlertCommand::Notify(NotifyArgs { nobody: true, .. }) => {
            api.order("PUT", PATH, &Notifications::default())?;
        }
        AlertCommand::Notify(NotifyArgs { webhook, smtp, from, to, redirected_after_s, unset, .. }) => {
            let mail = smtp.map(secret).transpose()?.zip(from).map(|(server_url, from)| Mail {
                server_url,
                from,
                to,
            });
            let mut patch = Patch::of(&Notifications {
                mail,
                webhook: webhook.map(secret).transpose()?,
                redirected_after_s,
                revision: None,
            });
            if let Some(target) = unset {
                anyhow::ensure!(!patch.sets(&target), "the {target} target is both set and unset");
                patch.clear(&target);
            }
            api.order("PATCH", PATH, &patch)?;
        }
        AlertCommand::Test => {
            api.order("POST", &format!("{PATH}/test"), &())?;
            output::result(api.json, &json!({ "sent": true }), "test notification sent");
        }
    }
    Ok(())
}
