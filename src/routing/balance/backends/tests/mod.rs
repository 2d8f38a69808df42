//! Tests of the queue, on one thread and on several.

mod queue;
mod queue_model;
mod queue_order;
