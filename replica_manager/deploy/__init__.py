"""Runs a cell, on one machine or on hosts, and replaces its state.

In:    a cell file, and the commands of an `Operator`.
Out:   a running cell.
Owns:  the difference between the two kinds of cell. `machine/` and `hosts/` each implement `Deployment`.
Never: runs inside a server or a witness.

The procedures beside this file are written once, against `Deployment`: `restore`, `service_data` (imports and dumps)
and `service_upgrade`. `pairs` joins two deployments to a primary and its standby.
"""

lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.hosts.implementation import Hosts
lazy from replica_manager.deploy.interface import Deployment, Operator, Options
lazy from replica_manager.deploy.machine.implementation import OneMachine


def deployment_of(config: Config, operator: Operator, options: Options) -> Deployment:
    """Return the deployment that the cell file describes. Only its own kind's modules are loaded."""
    if config.cell.kind == "hosts":
        return Hosts(config, operator, options)
    return OneMachine(config, operator, options)
