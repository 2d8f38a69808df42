//! Upgrades under load: no connection is refused, no request fails, and no acknowledged change is
//! lost.

mod carrying;
mod container;
mod failing;
mod handing;
mod knowing;
pub mod load;
mod supervised;
mod under_load;
mod user;
