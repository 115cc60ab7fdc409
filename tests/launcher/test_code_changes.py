"""A restart says whether the script or its packages have changed."""

from outrider.launcher.code_changes import RECORD, CodeWatch


def test_names_what_has_changed_also_to_the_next_submission(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    script = tmp_path / "train.py"
    script.write_text("rate = 1\n")
    package = tmp_path / "tokenizer-1.0.dist-info"
    package.mkdir()
    watch = CodeWatch(tmp_path)
    assert watch.check([script]) == watch.check([script]) == ""
    script.write_text("rate = 2\n")
    assert watch.check([script]).endswith("last start: train.py")
    package.rename(tmp_path / "tokenizer-2.0.dist-info")
    assert CodeWatch(tmp_path).check([script]).endswith("last start: package tokenizer")


def test_a_damaged_record_is_none(tmp_path):
    (tmp_path / RECORD).write_text("[")
    assert CodeWatch(tmp_path).check([]) == ""
