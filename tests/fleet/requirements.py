"""Runs a scenario, and checks its requirements."""

from tests.fleet.harness import run_scenario
from tests.seeds import seed_variables


def assert_requirements_met(scenario, parameters):
    """Run the scenario. The failure message is the command that replays it with a trace."""
    size = f" --size {parameters.size}" if parameters.size else ""
    arguments = (
        f"{scenario.__name__} --seeds {parameters.seed} --loads {parameters.load_file}{size}"
    )
    if parameters.tenant_count:
        arguments += f" --tenants {parameters.tenant_count}"
    result = run_scenario(scenario, parameters)
    command = f"{seed_variables()} python -m bench fleet {arguments} --trace"
    assert result.unmet_requirements == (), command
