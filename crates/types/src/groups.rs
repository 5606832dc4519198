//! Constants of groups and resources that the database, the resource types and the API share.

/// The highest start priority of a group.
pub const PRIORITY_MAX: u32 = 10_000;
/// The resource type of a built-in virtual machine.
pub const MACHINE: &str = "VirtualMachine";
/// The resource type of a libvirt guest.
pub const DOMAIN: &str = "LibvirtDomain";
/// The resource type that stands for a volume. It is the only one that is online on every node.
pub const VOLUME: &str = "ClusterSharedVolume";
/// The resource type of a load balancer.
pub const BALANCER: &str = "LoadBalancer";
/// The property of both VM types that is `true` for a template.
pub const TEMPLATE: &str = "template";

/// In the environment of all that a resource host or a task has started.
pub const HOST_VARIABLE: &str = "CSV_RESOURCE_HOST";
/// The value of [`HOST_VARIABLE`] for a task.
pub const TASK_HOST: &str = "task";
