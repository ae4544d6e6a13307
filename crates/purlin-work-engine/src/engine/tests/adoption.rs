//! Jobs that were enqueued before their kind was registered.

use super::*;

fn early() -> NewJob {
    NewJob::new("late", "{}")
}

fn adopt(d: &Driver, job: &NewJob) -> Command {
    let jobs = d.ids().into_iter().map(|id| Adoption::new(&d.job(id), job.clone())).collect();
    let kind = Box::new(KindSpec { name: "late".into(), ..KindSpec::default() });
    Command::Adopt { kind, jobs, publish: true }
}

#[test]
fn adoption_keeps_the_options_that_a_job_has_set() {
    let mut d = Driver::new();
    d.add(early());
    d.add(NewJob { queue: Some("own".into()), priority: Some(1), ..early() });
    d.ok(adopt(&d, &NewJob { queue: Some("slow".into()), priority: Some(5), ..early() }));
    let options = [1, 2].map(|id| (d.job(id).queue, d.job(id).priority));
    assert_eq!(options, [("slow".into(), 5), ("own".into(), 1)]);
    assert!(restore(&records(&d.engine)).unwrap() == d.engine);
}

#[test]
fn adoption_keeps_one_of_two_duplicates_even_if_it_is_repeated() {
    for (replace, kept) in [(false, 1), (true, 3)] {
        let mut d = Driver::new();
        d.ok(enqueue(vec![early(); 3]));
        let unique = Some(UniqueKey { replace, ..key("a") });
        let command = adopt(&d, &NewJob { unique, ..early() });
        d.ok(command.clone());
        d.ok(command);
        let left: Vec<_> = d.ids().into_iter().filter(|id| !d.job(*id).state.is_ended()).collect();
        assert_eq!(left, [kept]);
    }
}

#[test]
fn adoption_does_not_cancel_a_duplicate_that_another_job_waits_for() {
    let mut d = Driver::new();
    d.ok(enqueue(vec![early(); 2]));
    d.add(NewJob { depends_on: vec![2], ..mail() });
    d.ok(adopt(&d, &NewJob { unique: Some(key("a")), ..early() }));
    assert_eq!((d.job(2).state, d.job(3).state), (JobState::Available, JobState::Waiting));
}

#[test]
fn adoption_skips_a_job_whose_arguments_have_changed() {
    let mut d = Driver::new();
    d.add(early());
    let stale = adopt(&d, &NewJob::new("late", "1"));
    d.ok(adopt(&d, &NewJob::new("late", "2")));
    d.ok(stale);
    assert_eq!(d.job(1).args.as_str(), "2");
}
