"""The notebook, in a kernel of its own."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.exhaustive
def test_a_model_learns_by_hand(smollm2, tmp_path):  # which is there, as a download would show its progress
    import nbformat  # `make test` collects this file without installing Jupyter
    from nbclient import NotebookClient

    for name in ("examples", "runs"):
        (tmp_path / name).mkdir()
    notebook = nbformat.read(ROOT / "examples/by_hand.ipynb", as_version=4)
    shorter = {"range(1, 5)": "range(1, 3)", "range(2, 10)": "range(2, 6)", "max_length=12": "max_length=6"}
    for whole, part in shorter.items():
        (cell,) = (cell for cell in notebook.cells if whole in cell.source)
        cell.source = cell.source.replace(whole, part)  # two steps on half of the sums show that it learns
    client = NotebookClient(notebook, timeout=600, resources={"metadata": {"path": tmp_path / "examples"}})
    client.execute()
    outputs = [output for cell in notebook.cells if cell.cell_type == "code" for output in cell.outputs]
    assert [output for output in outputs if output.get("name") == "stderr"] == []
    results = [output.data["text/plain"] for output in outputs if output.output_type == "execute_result"]
    before, after = (int(text.strip("'").partition("%")[0]) for text in results if "are right" in text)
    assert before < 15 and after > before + 10
    assert (tmp_path / "runs/sums.nemo").exists()


@pytest.mark.exhaustive
def test_the_quickstart_trains_plots_and_answers(smollm2, tmp_path):
    import nbformat
    from nbclient import NotebookClient

    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/orders").symlink_to(ROOT / "examples/orders")
    notebook = nbformat.read(ROOT / "examples/quickstart.ipynb", as_version=4)
    resources = {"metadata": {"path": tmp_path / "examples"}}
    NotebookClient(notebook, timeout=1500, resources=resources, skip_cells_with_tag="install").execute()
    data = [output.get("data", {}) for cell in notebook.cells for output in cell.get("outputs", ())]
    assert any("image/png" in each for each in data) and '"city": "Geneva"' in data[-1]["text/plain"]
