//! A load balancer with 32 back ends, of which three are the nodes, under a steady stream of requests from outside the cluster.

use anyhow::{Context as _, ensure};
use csv_api_client::model::{BackendState, Balancer, BalancerBackend};
use csv_tests::client::Client;
use csv_tests::groups::Groups;
use csv_tests::lab::Lab;
use csv_tests::lab_setup::Setup;
use csv_tests::{latency, wait};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(90);
/// Serves each port in its arguments, and replies with its own address. `/held` waits for a SIGHUP.
const SERVICE: &str = r#"const released = new Promise((resolve) => process.on("SIGHUP", resolve));
for (const port of process.argv.slice(1)) require("http").createServer((request, response) => {
    const reply = () => response.end(`${request.socket.localAddress}:${port}\n`);
    if (request.url != "/held" || port != 8080) return reply();
    console.log("held");
    released.then(reply);
}).listen(port, "0.0.0.0");"#;

fn start_service(lab: &Lab, node: &str) -> anyhow::Result<String> {
    lab.sh(
        node,
        &format!(
            "setsid node -e '{SERVICE}' 8080 >/run/csv/held 2>&1 </dev/null & echo $! >/run/csv/service"
        ),
    )
}

/// Sends `count` requests, each on a new connection, and returns the back ends that replied.
fn get(client: &Client, count: usize) -> anyhow::Result<BTreeSet<String>> {
    let url = format!("http://{}/[1-{count}]", client.on_network(100));
    let options = [
        "-sS",
        "--fail",
        "--fail-early",
        "--noproxy",
        "*",
        "--connect-timeout",
        "1",
        "-H",
        "Connection: close",
        &url,
    ];
    Ok(client.run("curl", &options, DEADLINE)?.ok("curl")?.lines().map(str::to_owned).collect())
}

fn backends(lab: &Lab) -> anyhow::Result<Vec<BalancerBackend>> {
    let [balancer]: [Balancer; 1] = serde_json::from_str(&lab.ctl("n2", &["--json", "balancer", "list"])?)?;
    balancer.error.map_or(Ok(balancer.backends), |why| Err(anyhow::anyhow!(why)))
}

fn of_node(lab: &Lab, node: &str) -> anyhow::Result<Option<BalancerBackend>> {
    Ok(backends(lab)?.into_iter().find(|backend| backend.node.as_deref() == Some(node)))
}

fn wait_state(lab: &Lab, node: &str, state: Option<BackendState>) -> anyhow::Result<()> {
    wait::until(&format!("the back end {node} to be {state:?}"), DEADLINE, || {
        Ok((of_node(lab, node)?.map(|backend| backend.state) == state).then_some(()))
    })
}

fn wait_repliers(client: &Client, count: usize) -> anyhow::Result<()> {
    wait::until(&format!("{count} back ends to reply"), DEADLINE, || {
        Ok((get(client, 200)?.len() == count).then_some(()))
    })
}

/// Runs `action` under about 100 requests per second, and returns how many batches of them failed.
fn under_load(client: &Client, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<usize> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let pauses = std::iter::repeat_with(|| std::thread::sleep(Duration::from_millis(100)));
            pauses
                .take_while(|()| !is_over.load(Ordering::Relaxed))
                .filter(|()| get(client, 11).is_err())
                .count()
        });
        let outcome = action();
        is_over.store(true, Ordering::Relaxed);
        outcome.and(load.join().ok().context("the load has panicked"))
    })
}

/// A request that n3 has begun before its drain ends after it.
fn drain(lab: &Lab, client: &Client) -> anyhow::Result<()> {
    let url = format!("http://{}/held", client.on_network(100));
    std::thread::scope(|scope| {
        let mut options = vec!["-sS", "--fail", "--noproxy", "*", "--parallel", "--parallel-immediate"];
        options.extend([url.as_str(); 200]);
        let held = scope.spawn(move || client.run("curl", &options, DEADLINE)?.ok("the held requests"));
        wait::until("n3 to hold a request", DEADLINE, || lab.sh("n3", "test -s /run/csv/held").map(Some))?;
        lab.ctl("n2", &["node", "drain", "n3"])?;
        wait_state(lab, "n3", Some(BackendState::Draining))?;
        let drained = of_node(lab, "n3")?.context("n3 is missing")?;
        lab.nodes()
            .iter()
            .try_for_each(|node| lab.sh(node, "kill -HUP $(cat /run/csv/service)").map(drop))?;
        let replies = held.join().ok().context("curl has panicked")??;
        ensure!(drained.connections > 0 && replies.lines().count() == 200, "{drained:?}: {replies}");
        wait_repliers(client, 31)?;
        let idle = of_node(lab, "n3")?.context("n3 is missing")?;
        ensure!((idle.connections, idle.total) == (0, drained.total), "n3 got new requests: {idle:?}");
        lab.ctl("n2", &["node", "resume", "n3"])?;
        wait_repliers(client, 32)
    })
}

/// Requests may fail while the balancer moves, but not afterwards.
fn drain_owner(lab: &Lab, client: &Client) -> anyhow::Result<()> {
    let groups = Groups::of(lab, "n2");
    ensure!(groups.owner("shop")? == "n2", "the balancer has not failed over to n2");
    under_load(client, || {
        lab.ctl("n2", &["node", "drain", "n2"])?;
        groups.wait_online_at("shop", "n1", DEADLINE)?;
        wait_repliers(client, 31)
    })?;
    let repliers = get(client, 200).context("a request has failed after the balancer moved")?;
    ensure!(repliers.len() == 31, "these back ends reply after the drain: {repliers:?}");
    lab.ctl("n2", &["node", "resume", "n2"])?;
    wait_repliers(client, 32)
}

/// Records how long it takes until a request to every remaining back end succeeds.
fn crash(lab: &Lab, client: &Client, node: &str, latency: &str) -> anyhow::Result<()> {
    let failed = under_load(client, || {
        let began = Instant::now();
        lab.lab("crash", &[node])?;
        wait_repliers(client, 31)?;
        println!("{latency}: {} ms", began.elapsed().as_millis());
        latency::record(latency, began.elapsed())
    })?;
    println!("{failed} batches of requests failed meanwhile");
    wait_state(lab, node, Some(BackendState::NodeDown))?;
    lab.lab("restart", &[node])?;
    wait_state(lab, node, Some(BackendState::Down))?;
    start_service(lab, node)?;
    wait_repliers(client, 32)
}

#[test]
#[ignore = "runs 32 servers: make test-services"]
fn back_ends_follow_the_cluster_and_the_balancer_fails_over() -> anyhow::Result<()> {
    let lab = Lab::start(Setup::new("balancer", &["--size", "512M"]).with_early_failover())?;
    let (client, ports) = (Client::new(&lab)?, 9001..=9029);
    let mut others = client
        .command("node")
        .args(["-e", SERVICE])
        .args(ports.clone().map(|port| port.to_string()))
        .spawn()?;
    lab.nodes().iter().try_for_each(|node| start_service(&lab, node).map(drop))?;
    let script = format!(
        "csvctl group add shop --preferred n1,n2
         csvctl resource add ip --group shop --type IPAddress --set address={}/24
         csvctl resource add lb --group shop --type LoadBalancer --depends '[ip]' --set listen=80 --set port=8080 \
            --set mode=HTTP --set servers={}
         csvctl group online shop",
        client.on_network(100),
        ports.map(|port| format!("{}:{port}", client.addr())).collect::<Vec<_>>().join(",")
    );
    lab.sh("n2", &script)?;
    wait_repliers(&client, 32)?;
    let metrics = Groups::of(&lab, "n1").api()?.text("GET", "/metrics", "")?;
    let is_up = |line: &&str| line.starts_with("csv_balancer_backend_up{") && line.ends_with(" 1");
    ensure!(metrics.lines().filter(is_up).count() == 32, "{metrics}");

    let failed = under_load(&client, || {
        lab.sh("n1", "kill -KILL $(pidof csv-rhs)")?;
        drain(&lab, &client)
    })?;
    ensure!(
        failed == 0,
        "{failed} batches of requests failed during a drain or a restart of the resource host"
    );
    crash(&lab, &client, "n3", "balancer-back-end-crash")?;
    crash(&lab, &client, "n1", "balancer-failover")?;
    drain_owner(&lab, &client)?;

    lab.ctl("n3", &["cluster", "leave"])?;
    wait_state(&lab, "n3", None)?;
    wait_repliers(&client, 31)?;
    lab.ctl("n3", &["cluster", "join", lab.ctl("n2", &["cluster", "token"])?.trim()])?;
    wait_repliers(&client, 32)?;
    others.kill()?;
    others.wait()?;
    lab.finish()
}
