//! `csvctl cluster balance`.

use crate::api::Api;
use crate::output::{columns, either};
use csv_api_client::model::Balance;

/// Arguments of `csvctl cluster balance`.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct BalanceArgs {
    /// Only show what would be moved, what would stay, and why.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the moves to finish.
    #[arg(long, conflicts_with = "dry_run")]
    no_wait: bool,
}

pub(crate) fn run(api: &Api, args: BalanceArgs) -> anyhow::Result<()> {
    if args.dry_run {
        return print(api, &api.get("/v1/balance")?, "would be moved");
    }
    let change = api.attempt("POST", &format!("/v1/balance?watch={}", !args.no_wait), &())?;
    print(
        api,
        &serde_json::from_value(change.result())?,
        &either(args.no_wait, "are being moved", "were moved"),
    )?;
    change.check().map(drop)
}

fn print(api: &Api, balance: &Balance, verb: &str) -> anyhow::Result<()> {
    let Balance { mut moves, kept } = balance.clone();
    moves.retain(|of| of.failed.is_none());
    let mut text = format!("{} of {} groups {verb} by live migration:\n", moves.len(), balance.moves.len());
    text += &columns(
        ["GROUP", "FROM", "TO", "REASON"],
        moves.into_iter().map(|of| [of.group, of.from, of.to, of.why]),
    );
    text = either(balance.moves.is_empty(), "nothing to move\n", &text);
    if !kept.is_empty() {
        text +=
            &format!("\n{}", columns(["NOT MOVED", "REASON"], kept.into_iter().map(|of| [of.what, of.why])));
    }
    api.show(balance, || text)
}
