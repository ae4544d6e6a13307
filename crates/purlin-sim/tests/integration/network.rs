//! Tests the simulated network, clocks and disks on hosts without nodes.

use std::{
    future::poll_fn,
    io::{self, ErrorKind},
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use purlin::Environment;
use purlin_net::{Listening, Stream, StreamSocket};
use purlin_sim::{Failure, World, ms, secs};
use purlin_store::disk;

type Socket = Box<dyn StreamSocket>;
/// What a host received, with timestamps from its own clock.
type Log = Arc<Mutex<Vec<(Duration, String)>>>;

fn socket(stream: Stream) -> Socket {
    match stream {
        Stream::Other(socket) => socket,
        Stream::Tcp(_) => panic!("the operating system's network in a simulation"),
    }
}

async fn read(socket: &Socket) -> io::Result<String> {
    poll_fn(|cx| socket.poll_readable(cx)).await?;
    let mut buffer = [0; 1024];
    let size = socket.try_read(&mut buffer)?;
    Ok(String::from_utf8(buffer[..size].to_vec()).unwrap())
}

async fn listen(env: &Environment, addr: SocketAddr) -> Listening {
    env.network.listen(addr).await.unwrap()
}

fn now(env: &Environment) -> Duration {
    env.clock.now().since_start()
}

/// Records every datagram that arrives on `name`.
fn record_datagrams(world: &mut World, name: &str) -> Log {
    let (log, addr) = (Log::default(), world.addr(name));
    let into = Arc::clone(&log);
    world.spawn_bare(name, async move |env| {
        let port = listen(&env, addr).await;
        let mut buffer = [0; 100];
        loop {
            let next = poll_fn(|cx| port.datagrams.poll_recv_from(cx, &mut buffer)).await;
            let (size, _) = next.unwrap();
            let text = String::from_utf8(buffer[..size].to_vec()).unwrap();
            into.lock().push((now(&env), text));
        }
    });
    log
}

/// Records all stream data that arrives on `name`, and how each stream ends.
fn record_streams(world: &mut World, name: &str) -> Log {
    let (log, addr) = (Log::default(), world.addr(name));
    let into = Arc::clone(&log);
    world.spawn_bare(name, async move |env| {
        let mut port = listen(&env, addr).await;
        let env = Arc::new(env);
        while let Ok((stream, _)) = port.streams.accept().await {
            let (env, into, socket) = (Arc::clone(&env), Arc::clone(&into), socket(stream));
            tokio::spawn(async move {
                loop {
                    let received = match read(&socket).await {
                        Ok(text) if text.is_empty() => "(end)".to_owned(),
                        Ok(text) => text,
                        Err(error) => format!("({:?})", error.kind()),
                    };
                    let has_ended = received.starts_with('(');
                    into.lock().push((now(&env), received));
                    if has_ended {
                        return;
                    }
                }
            });
        }
    });
    log
}

fn texts(log: &Log) -> Vec<String> {
    log.lock().iter().map(|(_, text)| text.clone()).collect()
}

fn two_hosts(seed: u64) -> World {
    let mut world = World::builder(seed).latency(ms(2), ms(5)).build();
    world.start_bare("a").start_bare("b");
    world
}

/// Sends `count` numbered datagrams from `a` to `b`, one each millisecond.
fn send_datagrams(world: &mut World, count: usize) -> Result<(), Failure> {
    let (from, to) = (world.addr("a"), world.addr("b"));
    world.on_bare("a", async move |env| {
        let port = listen(&env, from).await;
        for n in 0..count {
            port.datagrams.try_send_to(format!("{n}").as_bytes(), to).unwrap();
            tokio::time::sleep(ms(1)).await;
        }
    })
}

#[test]
fn a_datagram_arrives_within_the_configured_latency() -> Result<(), Failure> {
    let mut world = two_hosts(1);
    let log = record_datagrams(&mut world, "b");
    world.run_for(ms(2))?;
    let sent_at = world.now();
    send_datagrams(&mut world, 1)?;
    world.run_for(ms(20))?;
    let took = log.lock()[0].0 - sent_at;
    assert!((ms(2)..=ms(6)).contains(&took), "{took:?}");
    Ok(())
}

#[test]
fn datagrams_suffer_the_configured_faults() -> Result<(), Failure> {
    let mut world = two_hosts(2);
    let log = record_datagrams(&mut world, "b");
    world.run_for(ms(2))?;
    send_datagrams(&mut world, 400)?;
    world.run_for(ms(50))?;
    let all = texts(&log);
    assert_eq!(all.len(), 400);
    log.lock().clear();
    world.loss(0.25).duplicate(0.25).delay(ms(10), ms(50));
    send_datagrams(&mut world, 400)?;
    world.run_for(ms(200))?;
    let received: Vec<usize> = texts(&log).iter().map(|text| text.parse().unwrap()).collect();
    let mut distinct = received.clone();
    distinct.sort_unstable();
    distinct.dedup();
    assert!((250..350).contains(&distinct.len()), "{} of 400 arrived", distinct.len());
    assert!(received.len() > distinct.len() + 40, "too few duplicates: {}", received.len());
    assert!(!received.is_sorted(), "no datagram was reordered");
    Ok(())
}

/// Opens a stream from `a` to `b`, writes one of `words` every 10 ms, then closes it.
fn send_words(world: &mut World, words: &'static [&'static str]) {
    let to = world.addr("b");
    world.spawn_bare("a", async move |env| {
        let Ok(stream) = env.network.connect(to).await else { return };
        let socket = socket(stream);
        for word in words {
            if socket.try_write(word.as_bytes()).is_err() {
                return;
            }
            tokio::time::sleep(ms(10)).await;
        }
    });
}

#[test]
fn a_stream_delivers_all_bytes_in_order_despite_loss() -> Result<(), Failure> {
    let mut world = two_hosts(3);
    let log = record_streams(&mut world, "b");
    world.loss(0.4).delay(ms(5), ms(40));
    send_words(&mut world, &["one ", "two ", "three ", "four ", "five ", "six "]);
    world.run_for(secs(60))?;
    let received = texts(&log);
    assert_eq!(received.last().unwrap(), "(end)");
    assert_eq!(received[..received.len() - 1].concat(), "one two three four five six ");
    let stalls = world.with_trace(|trace| trace.text().matches("stalled").count());
    assert!(stalls > 0, "nothing was lost: the test shows nothing");
    Ok(())
}

#[test]
fn stream_data_blocked_by_a_partition_arrives_after_the_heal() -> Result<(), Failure> {
    let mut world = two_hosts(4);
    let log = record_streams(&mut world, "b");
    send_words(&mut world, &["one ", "two ", "three ", "four "]);
    world.run_for(ms(18))?;
    world.partition(["a"], ["b"]).run_for(secs(5))?;
    let during = texts(&log).concat();
    assert!(!during.contains("four") && !during.contains("(end)"), "{during}");
    world.heal().run_for(secs(10))?;
    assert_eq!(texts(&log).concat(), "one two three four (end)");
    Ok(())
}

#[test]
fn a_long_partition_times_out_the_sending_end() -> Result<(), Failure> {
    let mut world = two_hosts(5);
    let log = record_streams(&mut world, "b");
    let to = world.addr("b");
    world.run_for(ms(4))?;
    let socket =
        world.on_bare("a", async move |env| socket(env.network.connect(to).await.unwrap()))?;
    let socket = Arc::new(socket);
    world.cut_one_way("a", "b");
    let sending = Arc::clone(&socket);
    let error = world.on_bare("a", async move |env| {
        sending.try_write(b"lost").unwrap();
        let started = now(&env);
        let error = read(&sending).await.unwrap_err();
        (error.kind(), now(&env) - started)
    })?;
    assert_eq!(error.0, ErrorKind::TimedOut);
    assert!(error.1 >= secs(15), "{:?}", error.1);
    assert_eq!(texts(&log), Vec::<String>::new(), "the receiver sees no event");
    Ok(())
}

#[test]
fn blocked_acknowledgements_time_out_the_sending_end() -> Result<(), Failure> {
    let mut world = two_hosts(6);
    let log = record_streams(&mut world, "b");
    let to = world.addr("b");
    world.run_for(ms(4))?;
    let socket =
        world.on_bare("a", async move |env| socket(env.network.connect(to).await.unwrap()))?;
    world.cut_one_way("b", "a");
    let error = world.on_bare("a", async move |_env| {
        socket.try_write(b"unacknowledged").unwrap();
        read(&socket).await.unwrap_err().kind()
    })?;
    assert_eq!(error, ErrorKind::TimedOut);
    assert_eq!(texts(&log)[0], "unacknowledged");
    Ok(())
}

#[test]
fn streams_are_closed_by_a_crash_but_not_by_a_power_loss() -> Result<(), Failure> {
    for power in [false, true] {
        let mut world = two_hosts(7);
        let log = record_streams(&mut world, "b");
        let to = world.addr("b");
        world.run_for(ms(4))?;
        world.spawn_bare("a", async move |env| {
            let socket = socket(env.network.connect(to).await.unwrap());
            socket.try_write(b"hello").unwrap();
            std::future::pending::<()>().await;
            drop(socket);
        });
        world.run_for(ms(50))?;
        if power {
            world.power_off("a")
        } else {
            world.crash("a")
        };
        world.run_for(secs(30))?;
        let wanted: &[&str] = if power { &["hello"] } else { &["hello", "(end)"] };
        assert_eq!(texts(&log), wanted);
    }
    Ok(())
}

#[test]
fn only_a_powered_host_refuses_a_connection() -> Result<(), Failure> {
    let mut world = two_hosts(8);
    let to = world.addr("b");
    let dial = move |world: &mut World| {
        world.on_bare("a", async move |env| {
            let dialled = tokio::time::timeout(secs(5), env.network.connect(to)).await;
            dialled.ok().map(|dialled| dialled.map(drop).map_err(|error| error.kind()))
        })
    };
    assert_eq!(dial(&mut world)?, Some(Err(ErrorKind::ConnectionRefused)));
    world.power_off("b");
    assert_eq!(dial(&mut world)?, None);
    Ok(())
}

#[test]
fn a_slow_reader_applies_backpressure_without_loss() -> Result<(), Failure> {
    let mut world = two_hosts(9);
    let (addr, received) = (world.addr("b"), Arc::new(Mutex::new(0_usize)));
    let into = Arc::clone(&received);
    world.spawn_bare("b", async move |env| {
        let mut port = listen(&env, addr).await;
        let (stream, _) = port.streams.accept().await.unwrap();
        let socket = socket(stream);
        tokio::time::sleep(secs(1)).await;
        let mut buffer = vec![0; 10_000];
        loop {
            poll_fn(|cx| socket.poll_readable(cx)).await.unwrap();
            match socket.try_read(&mut buffer).unwrap() {
                0 => return,
                size => *into.lock() += size,
            }
            tokio::time::sleep(ms(1)).await;
        }
    });
    world.run_for(ms(4))?;
    let blocked = world.on_bare("a", async move |env| {
        let socket = socket(env.network.connect(addr).await.unwrap());
        let (mut left, mut blocked) = (3_000_000, 0);
        while left > 0 {
            match socket.try_write(&vec![7; left]) {
                Ok(size) => left -= size,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    blocked += 1;
                    poll_fn(|cx| socket.poll_writable(cx)).await.unwrap();
                }
                Err(error) => panic!("{error}"),
            }
        }
        blocked
    })?;
    assert!(blocked > 3, "the writer never had to wait");
    world.run_for(secs(5))?;
    assert_eq!(*received.lock(), 3_000_000);
    Ok(())
}

#[test]
fn a_paused_host_handles_no_event_until_it_resumes() -> Result<(), Failure> {
    let mut world = two_hosts(10);
    let log = record_datagrams(&mut world, "b");
    let ticks: Arc<Mutex<Vec<Duration>>> = Arc::default();
    let into = Arc::clone(&ticks);
    world.spawn_bare("b", async move |env| {
        loop {
            tokio::time::sleep(ms(100)).await;
            into.lock().push(now(&env));
        }
    });
    world.run_for(ms(250))?;
    world.pause("b", secs(2));
    send_datagrams(&mut world, 3)?;
    world.run_for(secs(1))?;
    assert_eq!((ticks.lock().len(), texts(&log).len()), (2, 0));
    world.run_for(secs(2))?;
    assert_eq!(texts(&log).len(), 3);
    let ticks = ticks.lock();
    assert!(ticks[2] >= ms(2250), "it ran while it was paused: {ticks:?}");
    assert!(ticks.len() < 15, "missed timers fire once: {ticks:?}");
    Ok(())
}

#[test]
fn a_slow_host_runs_once_per_interval() -> Result<(), Failure> {
    let mut world = two_hosts(11);
    let ticks: Arc<Mutex<usize>> = Arc::default();
    let into = Arc::clone(&ticks);
    world.spawn_bare("b", async move |_env| {
        loop {
            tokio::time::sleep(ms(10)).await;
            *into.lock() += 1;
        }
    });
    world.slow("b", ms(200)).run_for(secs(2))?;
    assert!((8..=12).contains(&*ticks.lock()), "{}", ticks.lock());
    Ok(())
}

#[test]
fn skew_affects_only_the_wall_clock() -> Result<(), Failure> {
    let mut world = two_hosts(12);
    world.skew("a", secs(3)).jump_clock("b", -60_000).run_for(secs(1))?;
    let read = |world: &mut World, name: &str| {
        world.on_bare(name, async |env| (env.clock.now(), env.clock.wall().as_millis()))
    };
    let ((a_now, a_wall), (b_now, b_wall)) = (read(&mut world, "a")?, read(&mut world, "b")?);
    assert!(b_now - a_now < ms(10), "{a_now:?} {b_now:?}");
    assert!((62_990..=63_010).contains(&(a_wall - b_wall)), "{a_wall} {b_wall}");
    Ok(())
}

#[test]
fn a_disk_loses_only_what_its_fault_allows() -> Result<(), Failure> {
    let mut world = two_hosts(13);
    let (dir, path) = (Path::new("/data"), Path::new("/data/file"));
    world.on_bare("a", async move |env| {
        env.disk.create_dir(dir).unwrap();
        disk::replace(&*env.disk, path, b"flushed").unwrap();
        let file = env.disk.open(path, false).unwrap();
        file.write_all_at(b"FLUSHED, and more that is not", 0).unwrap();
    })?;
    world.crash("a").restart("a")?;
    let read = |world: &mut World| {
        world.on_bare("a", async move |env| disk::read(&*env.disk, path).unwrap())
    };
    assert_eq!(read(&mut world)?.unwrap(), b"FLUSHED, and more that is not");
    world.power_off("a").restart("a")?;
    assert!(!read(&mut world)?.unwrap().is_empty(), "what was flushed is there in some form");
    world.lose_disk("a").restart("a")?;
    assert_eq!(read(&mut world)?, None);
    world.fill_disk("a");
    let full = world.on_bare("a", async move |env| {
        env.disk.open(path, true).and_then(|file| file.write_all_at(b"x", 0))
    })?;
    assert_eq!(full.unwrap_err().kind(), ErrorKind::StorageFull);
    Ok(())
}

#[test]
fn a_wait_that_times_out_reports_the_observed_state() {
    let mut world = two_hosts(14);
    let failure = world.until(("pigs to fly", |_: &World| Err("they walk".to_owned())), ms(50));
    let failure = failure.unwrap_err();
    assert_eq!(failure.what(), "waited 50ms for pigs to fly: they walk");
    assert!(failure.to_string().contains("replay: World::new(14)"), "{failure}");
}

#[test]
fn a_violated_invariant_reports_the_observed_state() {
    let mut world = two_hosts(14);
    world.always("it is early", |world| match world.now() {
        now if now < ms(100) => Ok(()),
        now => Err(format!("it is {now:?}")),
    });
    let failure = world.run_for(secs(1)).unwrap_err();
    assert_eq!(failure.what(), "invariant violated: it is early: it is 100ms");
}

#[test]
fn a_panic_in_a_task_is_a_failure_unless_it_is_expected() {
    let crash = |mut world: World| {
        world.start_bare("a");
        world.spawn_bare("a", async |_env| panic!("as planned"));
        world.run_for(ms(10)).map(drop)
    };
    let failure = crash(World::new(15)).unwrap_err();
    assert!(failure.what().contains("as planned"), "{failure}");
    assert!(crash(World::builder(15).tolerate_panics().build()).is_ok());
}

#[test]
#[should_panic(expected = "no host is called \"z\"; there are [\"a\", \"b\"]")]
fn an_unknown_host_name_panics_with_the_known_names() {
    two_hosts(16).isolate("a").cut_one_way("a", "z");
}
