//! `cluster services`: a small web site with one VM per service. One service is scaled out under
//! load, one is live-migrated, and one starts on demand.
//!
//! nginx proxies requests to a Python program, which counts visitors in Redis. Reports are a
//! separate service.

pub(crate) mod hosts;
pub(crate) mod needs;
mod site;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use linux_guests::output;
use machine::Machine;
use machine::snapshot::SavedMachine;
use vm_cluster::Software;

use site::Site;

/// The network port of each service. Port `n` has the address 10.0.0.(n + 1).
const CLIENTS: usize = 0;
const FRONT: usize = 1;
const PAGES: usize = 2;
const COUNTS: usize = 3;
const REPORTS: usize = 4;
const MORE_PAGES: [usize; 2] = [5, 6];
const OTHER_HOST: usize = 7;
const MONOLITHS: [usize; 3] = [8, 9, 10];

/// The results of the load generator.
struct Load {
    per_second: f64,
    /// The highest latency in milliseconds.
    longest: u64,
}

/// Runs the demonstration. Returns whether every visitor was counted.
pub(crate) fn show(threads: usize) -> Result<bool> {
    let packages = ["nginx", "python3", "redis-server", "apache2-utils"];
    let program = |name: &str, text: &str| (name.to_owned(), text.as_bytes().to_vec());
    let software = Software {
        packages: packages.map(str::to_owned).to_vec(),
        programs: vec![
            program("pages", include_str!("services/pages.py")),
            program("front.conf", include_str!("services/front.conf")),
        ],
        start: Some(PREPARE.to_owned()),
        ..Default::default()
    };
    let mut site = Site::new(software, 384 << 20, 11, threads)?;
    let (pages, reports) = start(&mut site)?;
    let under_load = scale_out(&mut site, &pages)?;
    migrate_redis(&mut site, &under_load)?;
    let visitors = site.run_command(OTHER_HOST, VISITORS)?;
    start_reports(&mut site, reports)?;
    output::complain(format_args!(
        "no request failed; of {} visitors {} were counted",
        3 * REQUESTS,
        visitors.trim()
    ));
    monolith(&mut site)?;
    Ok(visitors.trim() == (3 * REQUESTS).to_string())
}

/// Starts the site. Returns snapshots of the running page and report services.
fn start(site: &mut Site) -> Result<(SavedMachine, SavedMachine)> {
    for port in [FRONT, PAGES, COUNTS] {
        site.clone_vm(None, port, port)?;
    }
    // The report service is prepared on another port; its own stays empty until a request.
    site.clone_vm(None, OTHER_HOST, REPORTS)?;
    site.run_command(COUNTS, SERVE_COUNTS)?;
    site.run_command(PAGES, SERVE_PAGES)?;
    site.run_command(OTHER_HOST, SERVE_REPORTS)?;
    let front = format!("{}; nginx -c /usr/bin/front.conf", upstream(&[PAGES]));
    site.run_command(FRONT, &front)?;
    let pages = site.machines.with(PAGES, Machine::save)??;
    let reports = site.machines.with(OTHER_HOST, Machine::save)??;
    Ok((pages, reports))
}

/// Adds two clones of the page service. Returns the results with all three.
fn scale_out(site: &mut Site, pages: &SavedMachine) -> Result<Load> {
    let alone = load(site)?;
    let at = site.machines.now();
    for port in MORE_PAGES {
        site.clone_vm(Some(pages), port, port)?;
    }
    send_requests_to(site, &[PAGES, MORE_PAGES[0], MORE_PAGES[1]])?;
    let waited = site.machines.now() - at;
    let three = load(site)?;
    output::complain(format_args!(
        "pages: two copies helped under load: {:.0} requests/s in place of {:.0} by one machine; the copies served after {:.0} ms",
        three.per_second,
        alone.per_second,
        milliseconds(waited)
    ));
    Ok(three)
}

/// Live-migrates Redis while the site is under load.
fn migrate_redis(site: &mut Site, before: &Load) -> Result<()> {
    let command_id = site.begin(CLIENTS, LOAD)?;
    let (downtime, copied) = site.migrate(COUNTS, OTHER_HOST, COUNTS)?;
    let moving = Load::read(&site.finish(CLIENTS, command_id)?)?;
    output::complain(format_args!(
        "counts: moved to another host while it served, with {} MiB: it stood still for {:.2} ms, and no request took longer than {} ms \
         ({} ms before)",
        copied / 256,
        milliseconds(downtime),
        moving.longest,
        before.longest
    ));
    Ok(())
}

/// Compares the latency of the report service's cold start with that of a second request.
fn start_reports(site: &mut Site, reports: SavedMachine) -> Result<()> {
    let (first, took) = first_report(site, reports)?;
    let at = site.machines.now();
    let again = site.run_command(CLIENTS, REPORT)?;
    ensure!(again.trim() == "the report", "the second report: {again:?}");
    output::complain(format_args!(
        "reports: started when a request came, which had its answer after {:.1} ms; the next one after {:.1} ms. A boot takes {:.0} ms; \
         this host took {took:.2} s to put the machine there",
        milliseconds(first),
        milliseconds(site.machines.now() - at),
        milliseconds(site.boot)
    ));
    Ok(())
}

/// Requests a report, and restores the service on demand. Returns the latency in virtual
/// nanoseconds, and the host's seconds for the restore.
fn first_report(site: &mut Site, reports: SavedMachine) -> Result<(u64, f64)> {
    let at = site.machines.now();
    let command_id = site.begin(CLIENTS, REPORT)?;
    // An ARP request for the service's address triggers its start.
    let is_arp_for_service = |frame: &Vec<u8>| {
        frame.get(12..14) == Some(&[8, 6]) && frame.get(38..42) == Some(&[10, 0, 0, 5])
    };
    while !site
        .machines
        .waiting(REPORTS)?
        .iter()
        .any(is_arp_for_service)
    {
        site.machines.advance(at + 5_000_000_000)?;
        ensure!(
            site.machines.now() < at + 5_000_000_000,
            "nobody asks for reports"
        );
    }
    let began = Instant::now();
    site.machines.put(REPORTS, reports)?;
    let took = began.elapsed().as_secs_f64();
    let report = site.finish(CLIENTS, command_id)?;
    ensure!(
        report.trim() == "the report",
        "the first report: {report:?}"
    );
    Ok((site.machines.now() - at, took))
}

/// Runs all services in one VM, which can only be cloned as a whole, including its Redis.
fn monolith(site: &mut Site) -> Result<()> {
    let all = format!("{SERVE_COUNTS}; {SERVE_REPORTS}; COUNTS=127.0.0.1 {SERVE_PAGES}");
    let [first, others @ ..] = MONOLITHS;
    site.clone_vm(None, first, first)?;
    site.run_command(first, &all)?;
    let whole = site.machines.with(first, Machine::save)??;
    for port in others {
        site.clone_vm(Some(&whole), port, port)?;
    }
    send_requests_to(site, &MONOLITHS)?;
    // nginx takes a moment to use its new configuration.
    site.run_command(FRONT, "sleep 1")?;
    let three = load(site)?;
    let mut counts = Vec::new();
    for port in MONOLITHS {
        counts.push(site.run_command(port, VISITORS)?.trim().to_owned());
    }
    output::complain(format_args!(
        "as a monolith, three machines answer {:.0} requests/s too, but each has all services: \
         of {REQUESTS} visitors they counted {}",
        three.per_second,
        counts.join(", ")
    ));
    Ok(())
}

fn send_requests_to(site: &mut Site, ports: &[usize]) -> Result<()> {
    let reload = format!(
        "{}; nginx -c /usr/bin/front.conf -s reload",
        upstream(ports)
    );
    site.run_command(FRONT, &reload)?;
    Ok(())
}

fn load(site: &mut Site) -> Result<Load> {
    Load::read(&site.run_command(CLIENTS, LOAD)?)
}

impl Load {
    /// Parses the output of `ab`.
    fn read(printed: &str) -> Result<Self> {
        let after = |name: &str| {
            let mut lines = printed.lines();
            let line = lines.find_map(|line| line.trim().strip_prefix(name));
            let word = line.and_then(|rest| rest.split_whitespace().next());
            word.with_context(|| format!("ab does not say {name:?}: {printed}"))
        };
        // `ab` counts HTTP errors separately from failed requests.
        ensure!(
            after("Failed requests:")? == "0" && after("Non-2xx responses:").is_err(),
            "requests failed: {printed}"
        );
        Ok(Self {
            per_second: after("Requests per second:")?.parse()?,
            longest: after("100%")?.parse()?,
        })
    }
}

/// Returns a shell command that writes nginx's list of upstream servers.
fn upstream(ports: &[usize]) -> String {
    let servers = ports
        .iter()
        .map(|port| format!("server 10.0.0.{}:8000;", port + 1));
    format!("echo '{}' > /tmp/pages.conf", servers.collect::<String>())
}

fn milliseconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e6
}

const REQUESTS: u64 = 300;
const LOAD: &str = "ab -q -c 12 -n 300 http://10.0.0.2/";
const REPORT: &str = "wget -q -O - http://10.0.0.2/report";
const VISITORS: &str = "redis-cli --raw get visitors";
const PREPARE: &str = "python3 -c 'import http.server'
mkdir -p /srv /var/lib/nginx
echo 'the report' > /srv/report";
const SERVE_COUNTS: &str = "redis-server --protected-mode no --save '' > /dev/null & \
    until redis-cli ping; do sleep 0.1; done > /dev/null 2>&1";
const SERVE_PAGES: &str = "pages & until netstat -ltn | grep -q :8000; do sleep 0.1; done";
const SERVE_REPORTS: &str = "httpd -p 8080 -h /srv";
