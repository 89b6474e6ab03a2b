"""Re-exports for txraft's built-in ports, which forward calls to the leader through `Host.tunnels`. It isn't public."""

from txraft.node.requests.tunnels import FULL_BYTES, IDLE_TICKS, Tunnel

__all__ = ["FULL_BYTES", "IDLE_TICKS", "Tunnel"]
