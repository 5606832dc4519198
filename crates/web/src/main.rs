//! csv-web: all of csvfs that talks with strangers (decision 055). csvd starts it with a [`Job`], and it gives up root before it reads
//! a byte from the network. It decides nothing about rights: csvd checks the credential of every request.

mod assets;
mod csvd;
mod limits;
mod listen;
mod oidc;
mod outbound;
mod sign_in;
mod site;
mod upload;

use anyhow::Context;
use csv_api_client::web::{Job, Serve};
use std::process::ExitCode;

fn main() -> ExitCode {
    run().inspect_err(|error| eprintln!("{error:#}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run() -> anyhow::Result<()> {
    let line = std::io::stdin()
        .lines()
        .next()
        .context("this program is started by csvd after `csvctl web enable`")??;
    let _the_first = tokio_rustls::rustls::crypto::ring::default_provider().install_default();
    match serde_json::from_str(&line).context("csvd and csv-web must be the same version")? {
        Job::Serve(job) => serve(*job),
        Job::Mail { mail, notice } => give_up_root().and_then(|()| outbound::mail(&mail, &notice)),
        Job::Webhook { url, notice } => give_up_root().and_then(|()| outbound::webhook(&url, &notice)),
        Job::Refresh { provider, refresh_token } => {
            give_up_root()?;
            println!("{}", serde_json::to_string(&oidc::refresh(&provider, &refresh_token)?)?);
            Ok(())
        }
    }
}

fn serve(job: Serve) -> anyhow::Result<()> {
    let (listener, assets) = (listen::bind(job.port)?, assets::Assets::load()?);
    give_up_root()?;
    // Standard input ends when csvd does, and the next csvd starts another.
    std::thread::spawn(|| {
        let _ended = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(0);
    });
    let site = site::Site {
        assets,
        csvd: csvd::Csvd(job.socket),
        oidc: job.oidc,
        guesses: limits::Guesses::default(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(listen::serve(listener, &job.certificate, site))
}

/// The process has one thread when this is called.
fn give_up_root() -> anyhow::Result<()> {
    let account = csv_api_client::web::account()?;
    // csvd is among the last that the kernel ends when memory is short. What talks with strangers is not to inherit that.
    let _as_it_was = std::fs::write("/proc/self/oom_score_adj", "0");
    std::env::set_current_dir("/")?;
    nix::unistd::setgroups(&[])?;
    nix::unistd::setgid(account.gid)?;
    nix::unistd::setuid(account.uid)?;
    rustix::thread::set_no_new_privs(true)?;
    // Others may run as the same user, and must not read the keys out of this process.
    Ok(rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?)
}
