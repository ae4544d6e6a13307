//! Runs the data sets on three simulated nodes, through a partition. The same seed gives the same run.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use purlin_sim::{World, secs};

use __CRATE__::{DataSet, Result, data};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const SEEDS: [u64; 2] = [1, 2];

struct Cluster<D> {
    world: World,
    opened: Arc<Mutex<BTreeMap<&'static str, Arc<D>>>>,
}

impl<D: DataSet> Cluster<D> {
    fn start(seed: u64) -> Self {
        let (mut world, opened) = (World::new(seed), Arc::new(Mutex::new(BTreeMap::new())));
        for name in NODES {
            world.start_with(name, |node| node.__VOTERS__()).unwrap();
        }
        for name in NODES {
            let opened = Arc::clone(&opened);
            world.spawn(name, async move |node| {
                let data = Arc::new(D::open(&node).await.unwrap());
                opened.lock().unwrap().insert(name, data);
            });
        }
        world.run_for(secs(10)).unwrap();
        Self { world, opened }
    }

    fn write(&mut self, node: &str, key: &str) -> Result<String> {
        let (data, key) = (Arc::clone(&self.opened.lock().unwrap()[node]), key.to_owned());
        self.world.on(node, async move |_| data.write(key, D::EXAMPLE.to_owned()).await).unwrap()
    }

    /// Waits a second, and returns whether `node` then has the value.
    fn has(&mut self, node: &str, key: &str) -> bool {
        let (data, key) = (Arc::clone(&self.opened.lock().unwrap()[node]), key.to_owned());
        self.world.run_for(secs(1)).unwrap();
        let read = self.world.on(node, async move |_| data.read(key).await).unwrap();
        read.unwrap().as_deref() == Some(D::EXAMPLE)
    }

    fn isolate_n1(&mut self) {
        self.world.isolate("n1").run_for(secs(15)).unwrap();
    }

    fn heal(&mut self) {
        self.world.heal().run_for(secs(30)).unwrap();
    }
}
// if writes_only_with_a_majority

fn writes_only_with_a_majority<D: DataSet>(seed: u64) {
    let mut cluster = Cluster::<D>::start(seed);
    let before = cluster.write("n1", "before").unwrap();
    cluster.isolate_n1();
    assert!(cluster.write("n1", "minority").is_err());
    let during = cluster.write("n2", "majority").unwrap();
    cluster.heal();
    assert!(cluster.has("n3", &before) && cluster.has("n1", &during));
}
// end
// if merges_the_writes_of_both_sides

fn merges_the_writes_of_both_sides<D: DataSet>(seed: u64) {
    let mut cluster = Cluster::<D>::start(seed);
    cluster.isolate_n1();
    let (left, right) =
        (cluster.write("n1", "left").unwrap(), cluster.write("n2", "right").unwrap());
    assert!(!cluster.has("n2", &left));
    cluster.heal();
    assert!(cluster.has("n2", &left) && cluster.has("n1", &right));
}
// end
// if works_on_each_side

fn works_on_each_side<D: DataSet>(seed: u64) {
    let mut cluster = Cluster::<D>::start(seed);
    cluster.isolate_n1();
    for node in ["n1", "n2"] {
        let key = cluster.write(node, node).unwrap();
        assert!(cluster.has(node, &key));
    }
    cluster.heal();
    let key = cluster.write("n1", "after").unwrap();
    assert!(cluster.has("n1", &key));
}
// end
__TESTS__!();
