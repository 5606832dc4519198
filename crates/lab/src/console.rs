//! `csvctl lab console`. The host has no route into a lab, so a process in the lab's network holds a socket of the host's loopback,
//! and carries its connections to the cluster's address. It ends with the lab, as everything in that network does.

use super::spec::Lab;
use super::sys::{ip, wait_until};
use anyhow::{Context, Result, ensure};
use csv_api_client::model::{Credential, NewToken, Role, Web, WebSpec};
use csv_api_client::rest;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// The last bytes of the cluster's address and of the bridge's.
const CLUSTER_HOST: u8 = 100;
const BRIDGE_HOST: u8 = 254;
const CONNECTIONS_MAX: usize = 256;
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
const START_LIMIT: Duration = Duration::from_secs(60);
/// The console's longest wait is shorter, so a connection that is silent for so long has lost its node.
const SILENCE_MAX: Duration = Duration::from_secs(300);
const TOKEN_DAYS: u16 = 7;

pub(crate) fn run(lab: &Lab, json: bool) -> Result<()> {
    let socket = lab.nodes.iter().find_map(|node| super::node::path_of(lab, node, "/run/csv").ok());
    let api = rest::Client::local(
        &socket.context("no node of the lab is running; start one with `csvctl lab restart n1`")?,
    );
    let [a, b, c] = lab.subnet;
    let address = Ipv4Addr::new(a, b, c, CLUSTER_HOST);
    let names = Some(vec![Ipv4Addr::LOCALHOST.to_string(), "localhost".to_owned()]);
    let spec =
        WebSpec { enabled: Some(true), address: Some(format!("{address}/24")), names, ..WebSpec::default() };
    api.apply("PUT", "/v1/web", &spec)?;
    ip(&format!("-n {} address replace {a}.{b}.{c}.{BRIDGE_HOST}/24 dev br0", lab.netns()))?;
    let web: Web = api.get("/v1/web")?;
    let url = format!("https://{}", forwarder(lab, (address, web.port).into())?);
    let name = format!("lab-{:08x}", uuid::Uuid::new_v4().as_fields().0);
    let Credential { token } =
        api.call("POST", "/v1/tokens", &NewToken { name, role: Role::Administer, valid_days: TOKEN_DAYS })?;
    if json {
        println!("{}", serde_json::json!({ "url": url, "token": token }));
    } else {
        println!(
            "The console uses the lab's own certificate, so your browser will show a warning. This address signs you in:"
        );
        println!("  {url}/#token={token}");
    }
    Ok(())
}

/// The address of the lab's forwarder, which is started unless it runs.
fn forwarder(lab: &Lab, to: SocketAddr) -> Result<SocketAddr> {
    let note = lab.dir.join(format!("console-{}", to.port()));
    let known = std::fs::read_to_string(&note).ok().and_then(|text| text.parse::<SocketAddr>().ok());
    if let Some(address) = known.filter(|address| TcpStream::connect(address).is_ok()) {
        return Ok(address);
    }
    let listener =
        TcpListener::bind(&[to.port(), 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))[..])?;
    let address = listener.local_addr()?;
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", lab.netns())).arg(std::env::current_exe()?).args([
        "lab",
        "forward",
        &to.to_string(),
    ]);
    command
        .stdin(OwnedFd::from(listener))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .current_dir("/")
        .process_group(0);
    let said = command.spawn().context("cannot run nsenter (package util-linux)")?.stdout;
    ensure!(
        said.and_then(|said| BufReader::new(said).lines().next()).is_some(),
        "no response from {to}; see `csvctl events`"
    );
    std::fs::write(note, address.to_string())?;
    Ok(address)
}

/// Prints a line when `to` answers, and carries connections there from then on.
pub(crate) fn forward(to: SocketAddr) -> Result<()> {
    let listener = TcpListener::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    ensure!(
        wait_until(START_LIMIT, || TcpStream::connect_timeout(&to, CONNECT_LIMIT).is_ok()),
        "no response from {to}"
    );
    println!("ready");
    // Each connection holds a reference, which counts them.
    let to = Arc::new(to);
    for near in listener.incoming().flatten().filter(|_| Arc::strong_count(&to) <= CONNECTIONS_MAX) {
        let to = to.clone();
        std::thread::spawn(move || {
            let Ok(far) = TcpStream::connect_timeout(&to, CONNECT_LIMIT) else { return };
            let _bounded = far.set_read_timeout(Some(SILENCE_MAX));
            std::thread::scope(|threads| {
                threads.spawn(|| carry(&near, &far));
                carry(&far, &near);
            });
        });
    }
    Ok(())
}

/// However one direction ends, the other ends with it.
fn carry(mut from: &TcpStream, mut to: &TcpStream) {
    let _ended = to.set_nodelay(true).and_then(|()| std::io::copy(&mut from, &mut to));
    let _closed = to.shutdown(Shutdown::Both);
}
