"""How the processes of a service find and share their `local://` node.

`local_node` starts it, `local_choice` finds its folder, `local_folder` keeps other users out, and
`local_marks` tells it of leases that its journal may lack.
"""
