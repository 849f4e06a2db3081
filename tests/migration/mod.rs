//! Moving data between clusters: etcd's files, imports and standbys.

mod etcd_export;
mod etcd_restore;
mod import;
mod migrate;
mod old_site;
mod origin;
mod settings;
mod standby;
mod switch;
mod verify;
