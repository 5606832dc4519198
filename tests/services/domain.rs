//! A clustered file server in Active Directory, with default settings, for clients that have only Kerberos.

use anyhow::{Context as _, ensure};
use csv_tests::client::{Client, ZONE};
use csv_tests::domain::{Domain, PASSWORD};
use csv_tests::groups::Groups;
use csv_tests::lab::{Lab, MOUNT};
use csv_tests::{latency, wait};
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(120);

/// Runs `csvctl domain COMMAND` with the password as Notepad saves it.
fn as_admin(lab: &Lab, command: &str) -> anyhow::Result<String> {
    lab.sh("n1", &format!("printf '\u{feff}%s\\r\\n' '{PASSWORD}' | csvctl domain {command}"))
}

fn refused(outcome: anyhow::Result<String>, cause: &str) -> anyhow::Result<()> {
    let error = format!("{:#}", outcome.err().with_context(|| format!("it succeeded despite: {cause}"))?);
    ensure!(error.contains(cause), "{cause:?} is not in: {error}");
    println!("refused: {}", error.lines().find(|line| line.contains(cause)).unwrap_or_default());
    Ok(())
}

fn add_name(lab: &Lab, client: &Client, domain: &Domain<'_>) -> anyhow::Result<()> {
    lab.nodes().iter().try_for_each(|node| domain.prepare(lab, node))?;
    let script = format!(
        "csvctl group add files --preferred n2
         csvctl resource add ip --group files --type IPAddress --set address={}/24
         csvctl resource add name --group files --type NetworkName --depends '[ip]' --set name=files --set aliases=docs \
            --set zone={ZONE} --set server={} --set domain={ZONE} --set account_dir={MOUNT}/files-account
         csvctl group online files",
        client.on_network(100),
        client.addr()
    );
    lab.sh("n1", &script).map(drop)
}

fn add_share(lab: &Lab) -> anyhow::Result<String> {
    let script = format!(
        r"mkdir -m 777 {MOUNT}/docs
          csvctl resource add docs --group files --type FileShare --depends '[name]' --set share=docs --set path={MOUNT}/docs \
            --set 'write_users=@LAB\Domain Users' --set 'full_users=@LAB\Domain Admins' --set access_based_enumeration=true
          csvctl resource online docs"
    );
    lab.sh("n1", &script)
}

fn edit(lab: &Lab, options: &str) -> anyhow::Result<String> {
    lab.sh(
        "n1",
        &format!("csvctl group offline files; csvctl resource set name {options}; csvctl group online files"),
    )
}

/// Writes files as `anna`, and remembers those that the server has acknowledged.
#[derive(Default)]
struct Writer(Vec<String>);

impl Writer {
    fn put(&mut self, domain: &Domain<'_>, host: &str) -> anyhow::Result<()> {
        let name = format!("file{}", self.0.len());
        let script =
            format!("echo {name} >next; as anna smbclient //{host}.{ZONE}/docs -t 2 -c 'put next {name}'");
        wait::until(&format!("a write to {host}"), DEADLINE, || domain.sh(&script).map(Some))?;
        self.0.push(name);
        Ok(())
    }

    fn check(&self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        let names = self.0.join(" ");
        ensure!(
            lab.sh(node, &format!("cd {MOUNT}/docs; cat {names}"))?.lines().eq(&self.0),
            "an acknowledged file differs"
        );
        let owners = lab.sh(node, &format!("cd {MOUNT}/docs; stat -c %u:%g {names} | sort -u"))?;
        ensure!(
            owners.lines().count() == 1 && owners.ends_with(":10000513\n"),
            "the files belong to {owners}"
        );
        Ok(())
    }
}

/// Returns the folder's Windows ACL.
fn only_staff_sees_the_folder(domain: &Domain<'_>) -> anyhow::Result<String> {
    for (user, may) in [("anna", true), ("ben", false)] {
        let run = |command| domain.sh(&format!("as {user} smbclient //files.{ZONE}/docs -c '{command}'"));
        let list = run("ls")?;
        ensure!(list.contains("file0") && list.contains("payroll") == may, "{user} sees: {list}");
        ensure!(run("put next payroll/x").is_ok() == may, "{user} has the wrong rights");
    }
    domain.sh(&format!("as Administrator smbcacls //files.{ZONE}/docs payroll --numeric"))
}

#[test]
#[ignore = "needs a domain controller: make test-services"]
fn tickets_files_and_rights_survive_failovers() -> anyhow::Result<()> {
    let lab = Lab::up_with("domain", &["--size", "512M"])?;
    let client = Client::new(&lab)?;
    let (mut domain, mut writer) = (Domain::provision(&client)?, Writer::default());
    add_name(&lab, &client, &domain)?;
    as_admin(&lab, "join name")?;
    add_share(&lab)?;
    lab.ctl("n1", &["resource", "control", "docs", "set-user", r#"{"user": "games", "password": "local"}"#])?;
    domain.sh(&format!(
        r"login anna; login ben; as Administrator smbclient //files.{ZONE}/docs -c 'mkdir payroll'
          as Administrator smbcacls //files.{ZONE}/docs payroll \
            --set 'ACL:LAB\staff:ALLOWED/OI|CI/FULL,ACL:BUILTIN\Administrators:ALLOWED/OI|CI/FULL'"
    ))?;
    ["files", "docs"].iter().try_for_each(|host| writer.put(&domain, host))?;
    let (acl, tickets) = (only_staff_sees_the_folder(&domain)?, domain.sh("klist anna.ticket")?);
    ensure!(tickets.contains(&format!("cifs/docs.{ZONE}")), "{tickets}");
    let ntlm = format!(
        "PASSWD='{PASSWORD}' smbclient //files.{ZONE}/docs -s smb.conf -U anna --use-kerberos=off -c ls >&2"
    );
    refused(domain.sh(&ntlm), "NT_STATUS_NTLM_BLOCKED")?;

    for (owner, next, changes_password) in [("n2", "n1", false), ("n1", "n3", true)] {
        lab.ctl(owner, &["group", "set", "files", "--preferred", &format!("{owner},{next}")])?;
        writer.put(&domain, "files")?;
        if changes_password {
            lab.ctl(owner, &["domain", "change-password", "name"])?;
        }
        let began = Instant::now();
        lab.lab("crash", &[owner])?;
        writer.put(&domain, "files")?;
        println!("{owner} crashed: the same ticket worked after {} ms", began.elapsed().as_millis());
        latency::record("kerberos-share-failover", began.elapsed())?;
        writer.put(&domain, "docs")?;
        Groups::of(&lab, next).wait_online_at("files", next, DEADLINE)?;
        // Ben's ticket is for the new machine password, and Anna's for the previous one.
        ensure!(domain.sh("login ben; klist anna.ticket")? == tickets, "the client got a new ticket");
        ensure!(only_staff_sees_the_folder(&domain)? == acl, "the ACL differs on {next}");
        writer.check(&lab, next)?;
        lab.ctl(next, &["domain", "check", "name"])?;
        lab.lab("restart", &[owner])?;
        domain.prepare(&lab, owner)?;
    }

    // Neither a new resource host with a pending edit nor the loss of the controller restarts anything.
    let servers =
        || lab.sh("n3", "cat /run/csv/winbindd/name/winbindd.pid /run/csv/fileserver/files/pid/smbd.pid");
    let before = servers()?;
    ensure!(
        lab.ctl("n1", &["resource", "control", "docs", "users"])?.contains("games"),
        "the local user is lost"
    );
    lab.sh("n3", "csvctl resource set name --set netbios=true; kill -KILL $(pidof csv-rhs)")?;
    domain.stop();
    let check = || lab.sh("n1", "csvctl domain check name >&2");
    wait::until("a warning", DEADLINE, || refused(check(), "no domain controller").map(Some))?;
    ensure!(servers()? == before, "the servers were restarted");
    lab.ctl("n1", &["group", "move", "files", "--to", "n2"])?;
    domain.start()?;
    wait::until("the warning to end", DEADLINE, || check().map(Some))?;
    writer.put(&domain, "docs")?;
    writer.check(&lab, "n1")?;
    lab.finish()
}

/// Each refused join leaves no account, record or secret.
fn bad_joins(lab: &Lab, domain: &Domain<'_>) -> anyhow::Result<()> {
    domain.sh(&format!("tool computer create taken --service-principal-name=HOST/taken.{ZONE}"))?;
    let state = || {
        let account = lab.sh("n1", &format!("ls {MOUNT}/files-account | grep account.json || true"))?;
        anyhow::Ok(
            account
                + &domain.sh(&format!("tool computer list | sort; dig +short files.{ZONE} docs.{ZONE}"))?,
        )
    };
    let before = state()?;
    refused(lab.sh("n1", "echo guess | csvctl domain join name"), "wrong password")?;
    refused(as_admin(lab, "join name --user ben"), "joining the domain failed")?;
    refused(as_admin(lab, "join name --ou Nowhere"), "joining the domain failed")?;
    // A node has no clock of its own, so only its `net` runs an hour ahead.
    lab.sh(
        "n2",
        r#"cd /var/lib/csv; cp /usr/bin/net net; printf '#!/bin/sh\nexec faketime -f +1h %s/net "$@"\n' $PWD >ahead
           chmod +x ahead; mount --bind ahead /usr/bin/net"#,
    )?;
    refused(as_admin(lab, "join name"), "differ by 60 min")?;
    lab.sh("n2", "umount --lazy /usr/bin/net")?;
    for (name, aliases, zone, cause) in [
        ("taken", "docs", ZONE, "taken by a computer account"),
        ("files", "taken", ZONE, "taken by the account taken$"),
        ("files", "DomainDnsZones", ZONE, "is already in use"),
        ("files", "docs", "missing.test", "has no zone missing.test"),
    ] {
        edit(lab, &format!("--set name={name} --set aliases={aliases} --set zone={zone}"))?;
        refused(as_admin(lab, "join name"), cause)?;
    }
    // The checks do not see this record, so the join fails at its last step and is undone.
    domain.sh(&format!(
        "PASSWD='{PASSWORD}' tool dns add dc.{ZONE} {ZONE} note TXT foreign -U Administrator"
    ))?;
    edit(lab, &format!("--set zone={ZONE} --set aliases=docs,note"))?;
    refused(as_admin(lab, "join name"), "account was removed")?;
    ensure!(state()? == before, "a refused join has left: {}", state()?);
    edit(lab, "--set aliases=docs").map(drop)
}

#[test]
#[ignore = "needs a domain controller: make test-services"]
fn two_nodes_join_edit_lose_power_and_leave() -> anyhow::Result<()> {
    let lab = Lab::up_with("domain2", &["--size", "512M", "--nodes", "2", "--witness", "--all-paths"])?;
    let client = Client::new(&lab)?;
    let (domain, mut writer) = (Domain::provision(&client)?, Writer::default());
    add_name(&lab, &client, &domain)?;
    bad_joins(&lab, &domain)?;
    as_admin(&lab, "join name --ou Servers")?;
    add_share(&lab)?;

    edit(&lab, &format!("--set aliases=papers --set netbios=true --set wins_server={}", client.addr()))?;
    let check = || lab.sh("n1", "csvctl domain check name >&2");
    refused(check(), "the aliases have changed")?;
    as_admin(&lab, "join name")?;
    let account = domain
        .sh(&format!("login anna; tool computer show files; dig +short docs.{ZONE} | sed s/^/docs:/"))?;
    ensure!(
        account.contains("OU=Servers") && account.contains("host/papers") && !account.contains("docs"),
        "{account}"
    );
    writer.put(&domain, "papers")?;
    wait::until("every registration", DEADLINE, || check().map(Some))?;
    let found = domain.sh(&format!("nmblookup -s smb.conf -B {} PAPERS", client.on_network(255)))?;
    ensure!(found.contains(&client.on_network(100).to_string()), "{found}");

    lab.nodes().iter().try_for_each(|node| lab.lab("crash", &[node]).map(drop))?;
    for node in lab.nodes() {
        lab.lab("restart", &[node, "--wait-s", "0"])?;
        domain.prepare(&lab, node)?;
    }
    writer.put(&domain, "files")?;
    lab.wait_mode("n1", "direct")?;
    writer.check(&lab, "n1")?;

    refused(as_admin(&lab, "leave name"), "take its shares offline")?;
    lab.ctl("n1", &["resource", "offline", "docs"])?;
    domain.sh(
        "tool user setpassword 'files$' --random-password; tool user setpassword 'files$' --random-password",
    )?;
    refused(check(), "--replace")?;
    as_admin(&lab, "join name --replace")?;
    wait::until("the repaired account", DEADLINE, || check().map(Some))?;
    refused(lab.sh("n1", "echo guess | csvctl domain leave name"), "wrong password")?;
    // The controller still responds, but its host has no DNS server on port 54.
    let leave_with_dns_port = |port: u16| {
        edit(&lab, &format!("--set server={}:{port}", client.addr()))?;
        lab.ctl("n1", &["resource", "offline", "docs"])?;
        as_admin(&lab, "leave name")
    };
    refused(leave_with_dns_port(54), "account was kept")?;
    domain.sh("tool computer show files")?;
    leave_with_dns_port(53)?;
    let left = domain.sh(&format!(
        "tool computer list | grep -i files || true; dig +short files.{ZONE} papers.{ZONE} CNAME"
    ))?;
    ensure!(left.is_empty(), "leaving has left: {left}");
    for node in lab.nodes() {
        let places = format!("/var/lib/csv /var/log/csv /run/csv {MOUNT}");
        let traces = lab.sh(node, &format!("pidof winbindd || grep -rlsF '{PASSWORD}' {places} || true"))?;
        ensure!(traces.is_empty(), "{node} still has a winbindd or the password: {traces}");
    }
    lab.finish()
}
