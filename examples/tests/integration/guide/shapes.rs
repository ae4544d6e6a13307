use purlin::{
    deploy::{self, Shape},
    events, tables,
};
use serde::{Deserialize, Serialize};

#[purlin::event]
#[derive(Serialize, Deserialize)]
struct Paid {
    cents: u64,
}

#[derive(purlin::Row, Serialize, Deserialize)]
#[row(table = "orders")]
struct Order {
    #[row(key)]
    id: u64,
    voucher: Option<String>,
}

struct Stock(u32);

#[purlin::server]
impl Stock {
    #[init]
    fn new() -> Self {
        Self(0)
    }

    #[call]
    fn add(&mut self, count: u32) -> u32 {
        self.0 += count;
        self.0
    }
}

#[test]
fn the_types_are_safe_to_deploy() {
    let shapes = [events::shape::<Paid>(), tables::shape::<Order>(), Shape::server::<Stock>()];
    deploy::check("tests/shapes.txt", shapes);
}
