"""The argparse parsers of the `shard-coordinator` program."""

from coordinator import __main__ as node
from coordinator.command import cert, dev, init, token
from coordinator.demo import command as demo

NODE_PARSER = node._parser()
# Each of these subcommands has a parser of its own, which the node's parser does not include.
SUBCOMMAND_PARSERS = [module._parser() for module in (cert, dev, demo, init, token)]
