//! What both drivers promise.

mod driver_contract;
