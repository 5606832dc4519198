//! Tells people of alerts, by mail and webhook. The leader does it and notes in the database what it has told, so the next leader goes
//! on from there; one that dies in between has something told twice. A node without a majority speaks for itself.

use crate::call::Api;
use crate::{Result, programs};
use csv_api_client::model::{Alert, Notice, Notifications};
use csv_api_client::text::word;
use csv_api_client::web::Job;
use csv_cluster::db::record::Table;
use csv_types::input::one_line;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// By the way of notification: the alerts that the recipients know of.
pub(crate) const TOLD: Table<BTreeSet<String>> = Table::new("alerts.told.");
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// An alert has to be there, or gone, for so long before that is told.
const STEADY: Duration = Duration::from_secs(10);
/// After a failure a way is left alone for so long.
const RETRY: Duration = Duration::from_secs(60);
/// Only the worst so many are told, so that their names fit into a property.
const TOLD_MAX: usize = 200;
const SEND_LIMIT_S: u32 = 30;

#[derive(Debug, Clone, Copy, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Way {
    Mail,
    Webhook,
}

impl Way {
    pub(crate) const ALL: [Way; 2] = [Way::Mail, Way::Webhook];

    pub(crate) fn is_set(self, to: &Notifications) -> bool {
        match self {
            Way::Mail => to.mail.is_some(),
            Way::Webhook => to.webhook.is_some(),
        }
    }

    /// Returns a text about the recipients that were rejected, if others were reached.
    pub(crate) fn send(self, to: &Notifications, notice: Notice) -> Result<Option<String>> {
        let job = match self {
            Way::Mail => to.mail.clone().map(|mail| Job::Mail { mail, notice }),
            Way::Webhook => to.webhook.clone().map(|url| Job::Webhook { url, notice }),
        };
        let run = |job| {
            programs::run(&mut std::process::Command::new(programs::beside("csv-web")), &job, SEND_LIMIT_S)
        };
        Ok(job.map(run).transpose()?.map(|said| said.trim().to_owned()).filter(|said| !said.is_empty()))
    }
}

pub(crate) fn notice(cluster: &str, begun: Vec<Alert>, ended: Vec<String>) -> Notice {
    let lines = begun
        .iter()
        .map(|alert| format!("{}.\n    {}", one_line(&alert.text), one_line(&alert.next)))
        .chain(ended.iter().map(|name| format!("Resolved: {name}")));
    Notice {
        cluster: cluster.to_owned(),
        text: format!("[{cluster}] {}", lines.collect::<Vec<_>>().join("\n")),
        begun,
        ended,
    }
}

/// What one way has yet to tell.
#[derive(Debug, Default)]
struct Teller {
    /// Since when each alert is otherwise than was told.
    differs: BTreeMap<String, Instant>,
    /// What was told while this node had no majority.
    told_alone: BTreeSet<String>,
    failed_at: Option<Instant>,
}

impl Teller {
    /// The alerts whose beginning or end is to be told now.
    fn due(&mut self, now: Instant, told: &BTreeSet<String>, there: &BTreeSet<String>) -> BTreeSet<String> {
        self.differs = (told ^ there)
            .into_iter()
            .map(|name| (name.clone(), *self.differs.get(&name).unwrap_or(&now)))
            .collect();
        let may_try = self.failed_at.is_none_or(|at| now >= at + RETRY);
        self.differs
            .iter()
            .filter(|(_, since)| may_try && now >= **since + STEADY)
            .map(|(name, _)| name.clone())
            .collect()
    }

    fn look(&mut self, api: &Api, way: Way, to: &Notifications) -> Result<()> {
        let (status, key) = (api.node.status()?, TOLD.key(word(way)));
        let (is_cut_off, leads) = (status.cut_off.is_some(), status.leader.as_ref() == Some(&status.node));
        let is_own = is_cut_off || !leads || !self.told_alone.is_empty();
        let told = if is_own { self.told_alone.clone() } else { api.node.load(&key).unwrap_or_default() };
        let alerts = if is_cut_off || !is_own { api.facts()?.alerts() } else { Vec::new() };
        let named = |alert: Alert| {
            (format!("{} {} ({})", word(alert.kind), alert.subject, word(alert.severity)), alert)
        };
        let alerts: Vec<_> =
            alerts.into_iter().filter(|alert| !alert.pending).take(TOLD_MAX).map(named).collect();
        let due = self.due(Instant::now(), &told, &alerts.iter().map(|(name, _)| name.clone()).collect());
        if due.is_empty() {
            return Ok(());
        }
        let begun =
            alerts.into_iter().filter(|(name, _)| due.contains(name)).map(|(_, alert)| alert).collect();
        if let Some(rejected) =
            way.send(to, notice(&status.name, begun, (&due & &told).into_iter().collect()))?
        {
            api.node.event("notify-failed", rejected);
        }
        self.failed_at = None;
        self.differs.retain(|name, _| !due.contains(name));
        if is_own {
            self.told_alone = &told ^ &due;
            return Ok(());
        }
        api.node.store(&key, &(&told ^ &due)).map(drop)
    }
}

pub(crate) fn run(api: &Api) -> ! {
    let mut tellers = Way::ALL.map(|way| (way, Teller::default()));
    loop {
        std::thread::sleep(LOOK_EVERY);
        let to = api.notifications();
        for (way, teller) in tellers.iter_mut().filter(|(way, _)| way.is_set(&to)) {
            if let Err(problem) = teller.look(api, *way, &to)
                && teller.failed_at.replace(Instant::now()).is_none()
            {
                api.node.event(
                    "notify-failed",
                    format!(
                        "cannot send alerts by {}; retrying every minute: {}",
                        word(*way),
                        problem.detail
                    ),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_flickers_is_not_told_and_a_failure_is_waited_out() {
        let (mut teller, start) = (Teller::default(), Instant::now());
        let (none, one) = (BTreeSet::new(), BTreeSet::from(["a".to_owned()]));
        assert_eq!(teller.due(start, &none, &one), none);
        assert_eq!(teller.due(start + STEADY / 2, &none, &none), none);
        assert_eq!(teller.due(start + STEADY, &none, &one), none);
        assert_eq!(teller.due(start + 2 * STEADY, &none, &one), one);
        teller.failed_at = Some(start + 2 * STEADY);
        assert_eq!(teller.due(start + 3 * STEADY, &none, &one), none);
        assert_eq!(teller.due(start + 2 * STEADY + RETRY, &none, &one), one);
    }
}
