"""
Typed machines for callers without the class: their description, and the mapping to JSON.

One description of the active methods (`description`) and one mapping (`json_*`) serve `raftctl call`, HTTP, the log and
the dashboard. Reading follows the annotation, and writing follows the value. The schemas are made from
`msgspec.inspect`, since msgspec's own can't describe this mapping.
"""
