"""A contract for import-linter: no cycle among modules, also through imports for type checkers."""

from graphlib import CycleError, TopologicalSorter

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output


class NoCycles(Contract):
    """The built-in contracts look for cycles between sibling packages, not between modules."""

    except_import = fields.StringField()

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        """Look for one cycle."""
        imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
        importer, imported = str(self.except_import).split(" -> ")
        imports[importer].remove(imported)
        try:
            TopologicalSorter(imports).prepare()
        except CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check: ContractCheck) -> None:
        """Print the cycle."""
        output.print_error(" -> ".join(reversed(check.metadata["cycle"])))
