//! The scenario `backup`: the lag and the cost of `backup run`, the speed of `backup extract`, and the lag of a distant
//! standby.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use super::figures::{median, number};
use super::floods::first_endpoint;
use super::ranges::HASHED;
use super::scenario::{Run, TIMEOUT, metrics, report, wait};
use crate::cluster::{Cluster, Process, clear};
use crate::deployment::Deployment;
use crate::output_of;

const LOAD: &str = "--rate=5000 --keys=100000";
const ONE_WAY_DELAY: Duration = Duration::from_millis(50);

pub(super) fn measure(run: &Run) -> Result<(), String> {
    for (size, flags) in [(3, ""), (4, HASHED)] {
        report(&format!("{size} nodes {flags}"))?;
        backup(run, &run.start_store(size, Some(flags))?)?;
    }
    standby(run)
}

/// Rounds without and with a backup alternate. Each backup has its own archive, and begins with its snapshot.
fn backup(run: &Run, store: &Deployment) -> Result<(), String> {
    let (endpoints, ports) = (store.cluster.endpoints(), store.cluster.http_ports());
    let cpu =
        || ports.iter().map(|port| Ok(metrics(*port, ["process_cpu_seconds_total"])?[0])).sum::<Result<f64, String>>();
    let cpu_per_put = || {
        let before = cpu()?;
        let puts = number(&run.load(&endpoints, &format!("{LOAD} {}", run.duration(30.0)))?, "/operations")?;
        Ok::<_, String>((cpu()? - before) / puts)
    };
    let (archive, file) = (run.data.join("archive"), run.data.join("extracted.snap"));
    let (mut ratios, mut lag, mut memory) = (Vec::new(), 0.0_f64, 0);
    for _ in 0..run.rounds(3) {
        let without = cpu_per_put()?;
        clear(&archive)?;
        let command = format!("backup run {}", archive.display());
        let process = Process::spawn(&mut store.command(&endpoints, &command), &run.data.join("backup.log"))?;
        let list = || run.json(&endpoints, &format!("backup list {}", archive.display()));
        wait("a snapshot and a segment", TIMEOUT, || Ok(list()?["snapshots"] == 1))?;
        let (with, peak) = with_peak(ports[0], "sinew_backup_lag_seconds", cpu_per_put)?;
        let status = procfs::process::Process::new(process.id().cast_signed()).and_then(|process| process.status());
        memory = memory.max(status.map_err(|cause| cause.to_string())?.vmhwm.unwrap_or(0) / 1024);
        lag = lag.max(peak);
        ratios.push(with / without);
    }
    let ratio = median(&mut ratios);
    report(&format!("  backup: at most {lag:.1} s behind, {memory} MiB; CPU time of the cluster per put {ratio:.2}x"))?;

    let ranges = run.json(&endpoints, &format!("backup list {}", archive.display()))?;
    let [first, last] = ["from", "to"].map(|end| number(&ranges, &format!("/ranges/0/{end}/revision")));
    let (events, began) = (last? - first?, Instant::now());
    store.run(&format!("backup extract {} {}", archive.display(), file.display()))?;
    report(&format!("  extract: {events} events in {:.1?}, including the snapshots", began.elapsed()))?;
    std::fs::remove_file(&file).map_err(|cause| cause.to_string())
}

/// `migrate` runs beside the standby, and reaches the source through a proxy that delays each direction.
fn standby(run: &Run) -> Result<(), String> {
    let (source, binary) = (run.start_store(3, Some(""))?, &run.options.binary);
    let (file, folder) = (run.data.join("source.snap"), run.data.join("standby"));
    source.run(&format!("snapshot save {}", file.display()))?;
    let target = Cluster::start_standby(&file, binary, &folder, 3)?;
    let line = format!("migrate --from={} --endpoints={}", delayed(first_endpoint(&source))?, target.endpoints());
    let _follower = Process::spawn(&mut run.command(&line), &run.data.join("migrate.log"))?;
    wait("a report", TIMEOUT, || Ok(run.json(&target.endpoints(), "status")?["standby_lag_ms"].is_number()))?;
    let load = || run.load(&source.cluster.endpoints(), &format!("{LOAD} {}", run.duration(30.0)));
    let (_, lag) = with_peak(target.http_ports()[0], "sinew_standby_lag_seconds", load)?;
    let began = Instant::now();
    output_of(&mut run.command(&format!("{line} --finish --fence-source")))?;
    report(&format!("a standby 100 ms away: at most {lag:.2} s behind; a switch takes {:.1?}", began.elapsed()))
}

/// Runs `work`, and samples a metric meanwhile.
fn with_peak<T: Send>(port: u16, name: &str, work: impl Fn() -> Result<T, String> + Send) -> Result<(T, f64), String> {
    thread::scope(|scope| {
        let (working, mut peak) = (scope.spawn(work), 0.0_f64);
        while !working.is_finished() {
            peak = peak.max(metrics(port, [name])?[0]);
            thread::sleep(Duration::from_millis(200));
        }
        Ok((working.join().expect("a load does not panic")?, peak))
    })
}

/// Starts a proxy for an endpoint, and returns its own.
fn delayed(endpoint: String) -> Result<String, String> {
    let listener = TcpListener::bind("127.0.0.1:0").map_err(|cause| cause.to_string())?;
    let address = listener.local_addr().map_err(|cause| cause.to_string())?;
    thread::spawn(move || -> std::io::Result<()> {
        loop {
            let (client, server) = (listener.accept()?.0, TcpStream::connect(&endpoint)?);
            forward(client.try_clone()?, server.try_clone()?)?;
            forward(server, client)?;
        }
    });
    Ok(address.to_string())
}

fn forward(mut from: TcpStream, mut to: TcpStream) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + ONE_WAY_DELAY, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        chunks.into_iter().try_for_each(|(due, chunk)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        })
    });
    Ok(())
}
