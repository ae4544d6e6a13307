use purlin::{
    events::Scope,
    pipelines::{
        Connection, EventSink, EventSource, Failure, RabbitMqSource, Sink, Source, TableSink, Text,
    },
    tables::Tables,
};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
pub(crate) struct Order {
    id: u64,
    customer: String,
    packets: u32,
}

#[derive(Clone, purlin::Row, Serialize, Deserialize)]
#[row(table = "invoices")]
pub(crate) struct Invoice {
    #[row(key)]
    pub(crate) order: u64,
    pub(crate) customer: String,
    pub(crate) cents: u32,
}

/// Turns the orders in RabbitMQ into events.
pub(crate) struct Billing {
    pub(crate) broker: Connection,
    pub(crate) scope: Scope,
}

#[purlin::pipeline]
impl Billing {
    #[source]
    fn orders(&self) -> impl Source {
        RabbitMqSource::new("orders", self.broker.clone()).sequence_header("sequence")
    }

    #[lane]
    fn customer(order: &Order) -> String {
        order.customer.clone()
    }

    #[filter]
    fn is_not_empty(order: &Order) -> bool {
        order.packets > 0
    }

    #[each(at_once = 32, tries = 5)]
    fn price(&self, order: Order) -> Result<Invoice, Failure> {
        let cents = order.packets.checked_mul(400);
        let cents = cents.ok_or_else(|| Failure::rejected("too many packets"))?;
        Ok(Invoice { order: order.id, customer: order.customer, cents })
    }

    #[sink(size = 500, within = "200ms")]
    fn events(&self) -> impl Sink {
        EventSink::new(&self.scope, "Invoiced").stream(Text::field("customer"))
    }
}

/// Copies those events into a table.
pub(crate) struct Invoices {
    pub(crate) scope: Scope,
    pub(crate) tables: Tables,
}

#[purlin::pipeline]
impl Invoices {
    #[source]
    fn events(&self) -> impl Source {
        EventSource::new(&self.scope)
    }

    #[sink]
    fn table(&self) -> impl Sink {
        TableSink::new(&self.tables, "invoices")
    }
}
