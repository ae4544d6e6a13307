//! Laws that hold for every sequence of commands. `PURLIN_ENGINE_SEEDS` sets the number of seeds.

use purlin_core::Rng;

use super::{
    generator::{Generator, NODES},
    *,
};

/// Passes each generated command to `step`, which must apply it, and returns the final engines.
fn explore(first_seed: u64, mut step: impl FnMut(&mut Engine, Now, Command)) -> Vec<Engine> {
    let seeds = std::env::var("PURLIN_ENGINE_SEEDS").map_or(5, |text| text.parse().unwrap());
    let run = |seed| {
        println!("seed {seed}");
        let (mut engine, mut generator) = (Engine::default(), Generator::new(seed));
        for _ in 0..400 {
            let (now, command) = generator.next(&engine);
            step(&mut engine, now, command);
        }
        engine
    };
    (first_seed..first_seed + seeds).map(run).collect()
}

#[test]
fn the_invariants_hold_after_every_command() {
    let mut seen = [false; JobState::ALL.len()];
    explore(0, |engine, now, command| {
        engine.apply(now, command.clone());
        assert_eq!(engine.check_invariants(), [""; 0], "{command:?}");
        engine.jobs.values().for_each(|job| seen[job.state as usize] = true);
    });
    assert!(!seen.contains(&false), "the generator misses a state: {seen:?}");
}

#[test]
fn a_restored_engine_equals_the_original_and_continues_like_it() {
    let mut rng = Rng::from_seed(0);
    explore(1_000, |engine, now, command| {
        let restored = rng.chance(0.1).then(|| restore(&records(engine)).unwrap());
        assert!(restored.as_ref().is_none_or(|restored| restored == engine));
        let reply = engine.apply(now, command.clone());
        if let Some(mut restored) = restored {
            assert_eq!(restored.apply(now, command), reply);
        }
    });
}

#[test]
fn a_repeated_command_changes_no_job() {
    explore(2_000, |engine, now, command| {
        if engine.apply(now, command.clone()).into_result().is_ok() {
            engine.apply(now, Command::Tick);
            let before = (engine.jobs.clone(), engine.queues.clone());
            engine.apply(now, command.clone());
            assert!(engine.jobs == before.0 && engine.queues == before.1, "{command:?}");
        }
    });
}

#[test]
fn a_refused_command_changes_nothing() {
    explore(3_000, |engine, now, command| {
        let mut expected = engine.clone();
        if engine.apply(now, command.clone()).into_result().is_err() {
            expected.apply(now, Command::Tick);
            assert!(*engine == expected, "{command:?}");
        }
    });
}

#[test]
fn duties_and_why_agree_with_the_next_claim() {
    explore(4_000, |engine, now, command| {
        let Command::Claim { runner: id, .. } = &command else {
            engine.apply(now, command);
            return;
        };
        engine.apply(now, Command::Tick);
        let duties = |id: &RunnerId| engine.duties(now, Some(id), &[], Timers::default(), false);
        let unblocked = engine
            .jobs
            .values()
            .map(|job| engine.why(now, job))
            .any(|why| why.state == JobState::Available && why.blocked_by.is_none());
        let probed = engine.runners.iter().any(|runner| runner.probed);
        assert!(probed || unblocked == NODES.iter().any(|node| duties(&runner(node)).claim));
        let announced = duties(id).claim;
        let claimed =
            matches!(engine.apply(now, command), Reply::Claimed(jobs) if !jobs.is_empty());
        assert!(announced == claimed || (announced && probed));
    });
}

#[test]
fn the_pages_of_a_listing_equal_a_full_scan() {
    let mut generator = Generator::new(0);
    for engine in explore(5_000, |engine, now, command| drop(engine.apply(now, command))) {
        for _ in 0..30 {
            let filter = generator.filter();
            let matches = |job: &JobView| {
                filter.states.iter().all(|state| *state == job.state)
                    && filter.queue.iter().all(|queue| *queue == job.queue)
                    && filter.kind.iter().all(|kind| *kind == job.kind)
                    && filter.tag.iter().all(|tag| job.tags.contains(tag))
                    && (filter.tenant.is_none() || filter.tenant == job.tenant)
                    && (filter.parent.is_none() || filter.parent == job.parent)
                    && (job.workflow || !filter.workflows)
            };
            let (mut listed, mut cursor) = (Vec::new(), Some(JobId::MAX));
            while cursor.is_some() {
                let QueryResult::List(page) = engine.list(&filter, &[], cursor, 3) else {
                    panic!("wrong answer")
                };
                listed.extend(page.jobs);
                cursor = page.next;
            }
            assert!(
                engine.jobs.values().rev().map(|job| engine.view(job)).filter(matches).eq(listed),
                "{filter:?}"
            );
        }
    }
}

#[test]
fn a_backup_that_is_loaded_twice_restores_each_job_once() {
    for mut engine in explore(6_000, |engine, now, command| drop(engine.apply(now, command))) {
        engine.apply(
            engine.now(),
            Command::Configure {
                capacity: Some(Capacity::default()),
                retention: Some(Retention::default()),
            },
        );
        let mut copy = Engine::default();
        for page in [backup(&engine), backup(&engine)].concat() {
            copy.apply(engine.now(), page).into_result().unwrap();
        }
        assert_eq!(copy.check_invariants(), [""; 0]);
        let summary = |engine: &Engine| {
            engine
                .jobs
                .values()
                .map(|job| engine.view(job))
                .map(|job| (job.id, job.kind, job.queue, job.steps))
                .collect::<Vec<_>>()
        };
        assert_eq!(summary(&copy), summary(&engine));
        assert!(copy.header.last_token > engine.header.last_token);
    }
}

#[test]
fn corrupted_commands_and_extreme_times_cause_no_panic() {
    let mut rng = Rng::from_seed(0);
    let mut apply_corrupted = |engine: &mut Engine, now: Now, command: Command| {
        let mut bytes = minicbor::to_vec(&command).unwrap();
        let at = rng.below(bytes.len());
        bytes[at] ^= 1 << rng.below(8);
        engine.apply(now, minicbor::decode(&bytes).unwrap_or(command));
    };
    for original in explore(7_000, &mut apply_corrupted) {
        let mut loaded = Engine::default();
        backup(&original).into_iter().for_each(|page| apply_corrupted(&mut loaded, START, page));
        for mut engine in [original, loaded] {
            let mut generator = Generator::new(engine.header.last_event);
            for ms in [0, u64::MAX - 1, u64::MAX].into_iter().flat_map(|ms| [ms; 40]) {
                let (_, command) = generator.next(&engine);
                engine.apply(Now { wall_ms: ms, log_ms: ms }, command);
            }
        }
    }
}
